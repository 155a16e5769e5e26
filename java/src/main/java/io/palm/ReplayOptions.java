package io.palm;

/** The switches of {@link PalmTask#replay(ReplayOptions)}, such as {@code new ReplayOptions().safe(false)}. Both are on by default. */
public final class ReplayOptions {
    private boolean resume = true;
    private boolean safe = true;

    /** With false, starts from the first stage, which repeats the stages that have succeeded. */
    public ReplayOptions resume(boolean value) {
        resume = value;
        return this;
    }

    /** With false, also replays a task that was compensated, or whose failed stage may have had its effect. */
    public ReplayOptions safe(boolean value) {
        safe = value;
        return this;
    }

    String query() {
        return resume && safe ? "" : "?resume=" + resume + "&safe=" + safe;
    }
}
