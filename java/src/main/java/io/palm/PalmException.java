package io.palm;

import io.palm.Wire.Reader;
import io.palm.Wire.Writer;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.Optional;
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
        Reader handler = null;
        String cause = "";
        Duration retryAfter = null;
        while (error.next()) {
            switch (error.field) {
                case 1 -> name = error.text();
                case 2 -> text = error.text();
                case 3 -> definite = error.number() != 0;
                case 4 -> handler = error.nested();
                case 5 -> cause = error.text();
                case 6 -> retryAfter = Duration.of(error.number(), ChronoUnit.MICROS);
                default -> { } // added by a later release
            }
        }
        PalmException created = create(name, text, definite, handler);
        created.name = name;
        created.cause = cause;
        created.retryAfter = retryAfter;
        return created;
    }

    private static PalmException create(String name, String text, boolean definite, Reader handler) {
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
            case "HandlerFailed" -> new HandlerFailed(text, definite, handler);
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

    /** A key or value is over its limit, the disk is full, the write was fenced, or a replica runs an older release. */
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
        private String kind = "";
        private String remoteText = "";
        private String remoteTraceback = "";
        private String place = "";
        private String server = "";
        private String function = "";
        private String instance = "";
        private int attempt;

        HandlerFailed(String text, boolean definite, Reader handler) {
            super(text, definite);
            while (handler != null && handler.next()) {
                switch (handler.field) {
                    case 1 -> kind = handler.text();
                    case 2 -> remoteText = handler.text();
                    case 3 -> remoteTraceback = handler.text();
                    case 4 -> place = handler.text();
                    case 5 -> server = handler.text();
                    case 6 -> function = handler.text();
                    case 7 -> instance = handler.text();
                    case 8 -> attempt = (int) handler.number();
                    default -> { } // added by a later release
                }
            }
        }

        /** Returns the name of the exception's type. */
        public String kind() {
            return kind;
        }

        /** Returns the exception's message. */
        public String remoteText() {
            return remoteText;
        }

        public String remoteTraceback() {
            return remoteTraceback;
        }

        /** Returns the file and line at which the exception was raised. */
        public String place() {
            return place;
        }

        public String server() {
            return server;
        }

        public String function() {
            return function;
        }

        public String instance() {
            return instance;
        }

        /** Returns the number of the attempt that failed. */
        public int attempt() {
            return attempt;
        }
    }
}
