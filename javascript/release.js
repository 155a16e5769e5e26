/** This library's release, and the refusal of peers that are too old for it. */

/** The version in package.json. */
const VERSION = "0.17.1-dev.0";
const OLDEST_PEER = "0.16.0";

export function oldPeerRefusal(peer) {
  return `${peer} runs a release of PALM older than ${OLDEST_PEER}, which cannot work with PALM ${VERSION}: stop it, or upgrade it to ${OLDEST_PEER} first`;
}
