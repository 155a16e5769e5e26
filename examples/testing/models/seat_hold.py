"""A seat that a buyer can hold for ten minutes, and then buy. A sweeper frees the seat if the hold has run out."""

import logging
import threading
import time

import palm

HOLD_S, SWEEP_EVERY_S = 600, 120
FREE = b"free"


class Seat(palm.RegisteredServer):
    """The sweeper frees a seat that has been sold since it read the hold."""

    def on_start(self):
        threading.Thread(target=self._sweep_forever, daemon=True).start()

    @palm.rpc
    def hold(self, buyer: str) -> bool:
        self.store.put_if_absent("seat", FREE)
        return self.store.compare_and_set("seat", FREE, f"held {buyer} {time.time() + HOLD_S}".encode())

    @palm.rpc
    def buy(self, buyer: str) -> bool:
        while (seat := self._read()).startswith(f"held {buyer} ".encode()):
            self.store.compare_and_set("seat", seat, f"sold {buyer}".encode())
        return seat == f"sold {buyer}".encode()

    def _read(self):
        return self.store.get("seat") or FREE

    def _sweep_forever(self):
        while True:
            time.sleep(SWEEP_EVERY_S)
            try:
                seat = self._read()
                if seat.startswith(b"held") and float(seat.split()[2]) <= time.time():
                    self._free(seat)
            except palm.PalmError:
                logging.exception("the sweep has failed")

    def _free(self, expired):
        self.store.put("seat", FREE)


class FixedSeat(Seat):
    def _free(self, expired):
        self.store.compare_and_set("seat", expired, FREE)
