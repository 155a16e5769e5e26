package io.palm;

/** This library's release, and the refusal of peers that are too old for it. */
final class Release {
    /** The version in pom.xml. */
    private static final String VERSION = "0.17.1-SNAPSHOT";
    private static final String OLDEST_PEER = "0.16.0";

    private Release() {}

    static String oldPeerRefusal(String peer) {
        return peer + " runs a release of PALM older than " + OLDEST_PEER + ", which cannot work with PALM " + VERSION
            + ": stop it, or upgrade it to " + OLDEST_PEER + " first";
    }
}
