from huey.contrib.sql_huey import SqlHuey

import palm

huey = SqlHuey("reports", database="sqlite:///huey.db")


class Reports(palm.RegisteredServer):
    @palm.rpc
    def deliver(self, key: str, report: str) -> bool:
        huey.put(key, report)
        return True

    @palm.rpc
    def collect(self, key: str) -> str:
        """Remove and return the report, or "" if there is none."""
        return huey.get(key) or ""
