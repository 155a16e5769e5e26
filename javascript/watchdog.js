/** A worker thread that kills this process when its instance exits, even if a function is blocking the main thread. */

import { connect } from "node:net";
import { parentPort, workerData } from "node:worker_threads";

const socket = connect(workerData, () => parentPort.postMessage("connected"));
socket.on("error", () => {}); // `close` follows
socket.on("close", () => process.kill(process.pid, "SIGKILL"));
socket.resume();
