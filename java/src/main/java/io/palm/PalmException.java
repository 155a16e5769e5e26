package io.palm;

import io.palm.Wire.Reader;
import io.palm.Wire.Writer;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.TimeUnit;

/**
 * The base class of PALM's errors. Each error is a nested class with the same name as in Python, as in {@code catch
 * (PalmException.NoSuchServer error)}.
 */
@SuppressWarnings("serial") // never serialized
public class PalmException extends RuntimeException {
    private final boolean definite;
    private String name = getClass().getSimpleName();
    private String cause = "";
    private Duration retryAfter;

    PalmException(String text, boolean definite) {
        super(text);
        this.definite = definite;
    }

    /**
     * Returns false if the outcome is unknown, so that the operation may have taken effect or may still do so. If it is
     * true, the function did not start, or ran once and threw. Its effects before it threw remain.
     */
    public boolean isDefinite() {
        return definite;
    }

    /**
     * Returns the name of the PALM error behind this one. For {@link HandlerFailed} it is the error of a nested call or
     * store operation, at any depth. For {@link WaitTimeout} and {@link DeadlineExpired} it is {@code "Overloaded"} if
     * a server rejected the message without running it.
     */
    public Optional<String> cause() {
        return cause.isEmpty() ? Optional.empty() : Optional.of(cause);
    }

    /** Returns an estimate of how long to wait before trying again, if the error or its cause is {@code Overloaded}. */
    public Optional<Duration> retryAfter() {
        return Optional.ofNullable(retryAfter);
    }

    /** Encodes the fields of Error (protos/gateway.proto) that the instance needs if a function throws this. */
    Writer encode() {
        Writer error = new Writer().text(1, name).flag(3, definite).text(5, cause);
        return retryAfter == null ? error : error.entry(6, TimeUnit.MICROSECONDS.convert(retryAfter));
    }

    static PalmException read(Reader error) {
        String name = "";
        String text = "";
        boolean definite = false;
        HandlerFailure handler = new HandlerFailure();
        String cause = "";
        Duration retryAfter = null;
        while (error.next()) {
            switch (error.field) {
                case 1 -> name = error.text();
                case 2 -> text = error.text();
                case 3 -> definite = error.number() != 0;
                case 4 -> handler.read(error.nested());
                case 5 -> cause = error.text();
                case 6 -> retryAfter = Duration.of(error.number(), ChronoUnit.MICROS);
                case 7 -> handler.status = (int) error.number();
                case 8 -> handler.details = error.bytes();
                default -> { } // added by a later release
            }
        }
        PalmException created = create(name, text, definite, handler);
        created.name = name;
        created.cause = cause;
        created.retryAfter = retryAfter;
        return created;
    }

    private static PalmException create(String name, String text, boolean definite, HandlerFailure handler) {
        return switch (name) {
            case "BadRequest" -> new BadRequest(text, definite);
            case "BadName" -> new BadName(text, definite);
            case "NoSuchServer" -> new NoSuchServer(text, definite);
            case "NoSuchFunction" -> new NoSuchFunction(text, definite);
            case "PayloadTooLarge" -> new PayloadTooLarge(text, definite);
            case "WaitTimeout" -> new WaitTimeout(text, definite);
            case "Overloaded" -> new Overloaded(text, definite);
            case "ClientClosed" -> new ClientClosed(text, definite);
            case "RegistryError" -> new RegistryError(text, definite);
            case "RegistryUnavailable" -> new RegistryUnavailable(text, definite);
            case "RegistryTimeout" -> new RegistryTimeout(text, definite);
            case "RegistryRefused" -> new RegistryRefused(text, definite);
            case "AuthRefused" -> new AuthRefused(text, definite);
            case "MessageFailed" -> new MessageFailed(text, definite);
            case "DeadlineExpired" -> new DeadlineExpired(text, definite);
            case "DeadLettered" -> new DeadLettered(text, definite);
            case "FateUnknown" -> new FateUnknown(text, definite);
            case "Forbidden" -> new Forbidden(text, definite);
            case "JobCancelled" -> new JobCancelled(text, definite);
            case "StoreRefused" -> new StoreRefused(text, definite);
            case "StoreUnavailable" -> new StoreUnavailable(text, definite);
            case "NoSuchTask" -> new NoSuchTask(text, definite);
            case "JournalError" -> new JournalError(text, definite);
            case "DependencyFailed" -> new DependencyFailed(text, definite);
            case "LateEvent" -> new LateEvent(text, definite);
            case "HandlerFailed" -> handler.status == 0 ? new HandlerFailed(text, definite, handler) : new ApplicationError(text, definite, handler);
            default -> new PalmException(name + ": " + text, definite);
        };
    }

    /** An argument is invalid. */
    public static class BadRequest extends PalmException {
        BadRequest(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** A name contains characters other than letters, digits, {@code _} and {@code -}. */
    public static class BadName extends BadRequest {
        BadName(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** No instance of that server is running. */
    public static class NoSuchServer extends PalmException {
        NoSuchServer(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The server is running, but has no such function. */
    public static class NoSuchFunction extends PalmException {
        NoSuchFunction(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** A payload is over the limit of 32 MiB. */
    public static class PayloadTooLarge extends PalmException {
        PayloadTooLarge(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The timeout expired. */
    public static class WaitTimeout extends PalmException {
        WaitTimeout(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** A key or value is over its limit, the disk is full, or the write was fenced. */
    public static class StoreRefused extends PalmException {
        StoreRefused(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The store is temporarily unavailable. A write may still have been applied. */
    public static class StoreUnavailable extends PalmException {
        StoreUnavailable(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The gateway or a server has too much work, and the message did not run. Try again after {@link #retryAfter}. */
    public static class Overloaded extends PalmException {
        Overloaded(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The client was closed. */
    public static class ClientClosed extends PalmException {
        ClientClosed(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** A request from the gateway to the cluster's registry failed. */
    public static class RegistryError extends PalmException {
        RegistryError(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The registry does not answer. */
    public static class RegistryUnavailable extends RegistryError {
        RegistryUnavailable(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The registry did not answer in time. */
    public static class RegistryTimeout extends RegistryError {
        RegistryTimeout(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The registry rejected the request. */
    public static class RegistryRefused extends RegistryError {
        RegistryRefused(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** A token, password or certificate was refused. */
    public static class AuthRefused extends RegistryError {
        AuthRefused(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** A message ended without a result. */
    public static class MessageFailed extends PalmException {
        MessageFailed(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The message's deadline passed. */
    public static class DeadlineExpired extends MessageFailed {
        DeadlineExpired(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The message was dead-lettered, because the instances that received it crashed or never replied. */
    public static class DeadLettered extends MessageFailed {
        DeadLettered(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** An at-most-once message may or may not have run. */
    public static class FateUnknown extends MessageFailed {
        FateUnknown(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The caller is not allowed to call the function. */
    public static class Forbidden extends MessageFailed {
        Forbidden(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The message's job was cancelled. */
    public static class JobCancelled extends MessageFailed {
        JobCancelled(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The journal has no such task. It was never enqueued, was deleted, or is past its keep time. */
    public static class NoSuchTask extends PalmException {
        NoSuchTask(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The journal's database could not be read or written. */
    public static class JournalError extends PalmException {
        JournalError(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** A task did not run, because a task in its {@link TaskOptions#after} failed, was cancelled or was deleted. */
    public static class DependencyFailed extends MessageFailed {
        DependencyFailed(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** An event reached a windowed server after its window had closed. */
    public static class LateEvent extends MessageFailed {
        LateEvent(String text, boolean definite) {
            super(text, definite);
        }
    }

    /** The function raised an exception. */
    public static class HandlerFailed extends MessageFailed {
        final HandlerFailure handler;

        HandlerFailed(String text, boolean definite, HandlerFailure handler) {
            super(text, definite);
            this.handler = handler;
        }

        /** Returns the name of the exception's type. */
        public String kind() {
            return handler.kind;
        }

        /** Returns the exception's message. */
        public String remoteText() {
            return handler.text;
        }

        public String remoteTraceback() {
            return handler.traceback;
        }

        /** Returns the file and line at which the exception was raised. */
        public String place() {
            return handler.place;
        }

        public String server() {
            return handler.server;
        }

        public String function() {
            return handler.function;
        }

        public String instance() {
            return handler.instance;
        }

        /** Returns the number of the attempt that failed. */
        public int attempt() {
            return handler.attempt;
        }
    }

    /**
     * A function's answer, such as "not found" or "sold out". It is not logged as an error, and the gateway responds with
     * its status. A caller gets this class, never a subclass, and {@link #kind} is the simple name of the thrown class.
     * Throwing a received one is an ordinary failure, so create a new one to pass an answer on.
     */
    public static class ApplicationError extends HandlerFailed {
        private static final int MAX_DETAILS_BYTES = 16 << 10;
        /** The standard 4xx statuses, except 407, 408 and 421, which HTTP clients handle by themselves. */
        private static final Set<Integer> STATUSES = Set.of(
            400, 401, 402, 403, 404, 405, 406, 409, 410, 411, 412, 413, 414, 415, 416, 417, 418, 422, 423, 424, 425, 426, 428, 429, 431, 451);

        final boolean isReceived;

        /** Creates an answer with the status 400. */
        public ApplicationError(String text) {
            this(text, 400);
        }

        public ApplicationError(String text, int status) {
            this(text, status, null);
        }

        /**
         * Throws IllegalArgumentException unless the status is a standard 4xx other than 407, 408 and 421, and the details
         * are null or have a JSON form of up to 16 KiB.
         */
        public ApplicationError(String text, int status, Object details) {
            super(text, true, new HandlerFailure());
            if (!STATUSES.contains(status)) {
                throw new IllegalArgumentException("status is " + status + "; it must be a standard 4xx status other than 407, 408 and 421");
            }
            isReceived = false;
            handler.kind = (getClass().isAnonymousClass() ? getClass().getSuperclass() : getClass()).getSimpleName();
            handler.text = Objects.requireNonNullElse(text, "");
            handler.status = status;
            if (details != null) {
                handler.details = encodeDetails(details);
            }
        }

        ApplicationError(String text, boolean definite, HandlerFailure handler) {
            super(text, definite, handler);
            isReceived = true;
        }

        /** Returns the HTTP status. */
        public final int status() {
            return handler.status;
        }

        /** Returns the details as maps, lists, strings, numbers and booleans, or null if there are none. */
        public final Object details() {
            return details(Object.class);
        }

        /** Returns the details, or null if there are none. Throws IllegalArgumentException if they have another type. */
        public final <T> T details(Class<T> type) {
            return ProgressSender.read(handler.details, type);
        }

        private static byte[] encodeDetails(Object details) {
            byte[] json;
            try {
                json = PayloadType.encode(Json.write(details));
            } catch (IllegalArgumentException notJson) {
                throw new IllegalArgumentException("the details are not JSON: " + notJson.getMessage(), notJson);
            }
            if (json.length > MAX_DETAILS_BYTES) {
                throw new IllegalArgumentException("the details have " + json.length + " bytes of JSON, but the limit is " + MAX_DETAILS_BYTES);
            }
            return json;
        }
    }
}
