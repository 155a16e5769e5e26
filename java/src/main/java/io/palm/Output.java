package io.palm;

/** A result of a {@link PalmServer.Kind#SOURCE} server for one branch of the route. */
public record Output(String branch, byte[] result) {
    /** Creates an output from a value of any {@link PayloadType}. */
    public static Output of(String branch, Object result) {
        return new Output(branch, PayloadType.encode(result));
    }
}
