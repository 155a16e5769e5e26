"""The worker of a document service. It reads each page through an outside API, which allows five calls at once.

palm run examples/tenants/documents.py --workers 2 --journal sqlite:///documents.db
"""

import os
from urllib.request import Request, urlopen

import palm


class Documents(palm.RegisteredServer):
    # `limit` holds for all workers together. `key_rate` is the rate of each tenant that has no plan of its own.
    @palm.rpc(limit=5, key_rate="2/s", concurrency=5, retries=5, backoff=1, retry_on=OSError)
    def read(self, tenant: str, page: int) -> str:
        url = os.environ.get("OCR_URL", "http://127.0.0.1:8765")
        with urlopen(Request(f"{url}/{tenant}/{page}", method="POST"), timeout=10) as response:
            return response.read().decode()


if __name__ == "__main__":
    palm.run_server(Documents, "documents")
