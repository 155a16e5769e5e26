"""How well the simulator predicts this machine's performance.

It is calibrated on a recording with one worker, and predicts the results for two. The baseline is a real run with two
workers, without recording. Each message uses 2 ms of CPU time, as in `butterfly`.
"""

from __future__ import annotations

import os
import tempfile
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from bench.harness.figures import Figure
from bench.harness.processes import Fleet, ask
from palm.lab.calibrate import as_yaml, calibrate
from palm.lab.plan import Vary, plan
from palm.wire.recording import read

CALIBRATED_WORKERS, PREDICTED_WORKERS = 1, 2
"""The numbers of workers in the calibration and in the prediction."""
WINDOW = 64
TOLERANCE = 0.15

SERVER = """
from palm import ButterflyServer


class Work(ButterflyServer):
    def burn(self, message: bytes) -> bytes:
        return message
"""

SCENARIO = """
palm: scenario/1
name: predict
about: Predicts the performance of two workers.
calibration: fit.yaml
clock: {limit: 1h}
world:
  hosts: {here: {}}
  servers:
    burn: {run: "work.py:Work", host: here, instances: 2, functions: [burn]}
load:
  - {id: main, client: here, route: [burn.burn], messages: {count: COUNT, sizes: 100B}, window: WINDOW}
"""


@dataclass(frozen=True, slots=True)
class Measurement:
    """Throughput in messages per second, and p99 latency."""

    throughput: float
    p99_ms: float


def measure(*, smoke: bool, rounds: int) -> Figure:
    messages, warm_up = (300, 60) if smoke else (3_000, 500)
    predicted: list[Measurement] = []
    measured: list[Measurement] = []
    loads: list[float] = []
    for _ in range(rounds):
        predicted.append(_predicted(messages, warm_up))
        measured.append(_run(PREDICTED_WORKERS, messages, warm_up))
        loads.append(os.getloadavg()[0])
    rates = [one.throughput / other.throughput for one, other in zip(predicted, measured, strict=True)]
    tails = [one.p99_ms / other.p99_ms for one, other in zip(predicted, measured, strict=True)]
    ratio, tail = median(rates), median(tails)
    return Figure(
        bench="predict",
        unit="messages/s predicted",
        palm=median(one.throughput for one in predicted),
        raw=median(one.throughput for one in measured),
        ratio=ratio,
        target=f"throughput and p99 (ratio {tail:.2f}, {min(tails):.2f} to {max(tails):.2f}) within 15%",
        met=abs(ratio - 1) <= TOLERANCE and abs(tail - 1) <= TOLERANCE,
        palm_rounds=[one.throughput for one in predicted],
        raw_rounds=[one.throughput for one in measured],
        ratio_spread=(min(rates), max(rates)),
        more={
            "fitted_on_workers": CALIBRATED_WORKERS,
            "asked_for_workers": PREDICTED_WORKERS,
            "p99_ms": [round(one.p99_ms, 2) for one in predicted],
            "measured_p99_ms": [round(one.p99_ms, 2) for one in measured],
            "p99_ratio": round(tail, 3),
            "load_average": [round(load_result, 1) for load_result in loads],
        },
    )


def _predicted(messages: int, warm_up: int) -> Measurement:
    """Predict the results for two workers from a recording of one."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        recording = folder / "one.jsonl"
        _run(CALIBRATED_WORKERS, messages, warm_up, str(recording))
        with open(recording, "rb") as lines:
            (folder / "fit.yaml").write_text(as_yaml(calibrate(read({recording.name: lines}))))
        (folder / "work.py").write_text(SERVER)
        (folder / "predict.yaml").write_text(SCENARIO.replace("COUNT", str(messages)).replace("WINDOW", str(WINDOW)))
        vary = Vary(key="workers", owner="burn", values=(PREDICTED_WORKERS,))
        [point] = list(plan(str(folder / "predict.yaml"), vary, [1, 2, 3]))
        return Measurement(point.throughput, point.p99 / 1e6)


def _run(workers: int, messages: int, warm_up: int, record: str = "") -> Measurement:
    """Measure the results on real processes."""
    with Fleet() as fleet:
        etcd = fleet.registry()
        for _ in range(workers + 1):
            fleet.server("burn", etcd, "bench.harness.servers:Burn", *(["--record", record] if record else []))
        rate, p99_ms = ask(
            "bench.harness.client:timed",
            etcd=etcd,
            server="burn",
            route=["burn.burn"],
            instances_here=workers + 1,
            messages=messages,
            payload_bytes=100,
            window=WINDOW,
            warm_up=warm_up,
            record=record,
        )
        return Measurement(rate, p99_ms)
