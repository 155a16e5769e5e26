"""Enqueues the pages of three tenants, as a web application would, and waits for their texts.

PALM_JOURNAL=sqlite:///documents.db python examples/tenants/upload.py
"""

import palm

RATES = {"ann": None, "bob": "30/min", "corp": "20/s"}
"""The rate of each tenant's plan. None leaves the function's own."""

PAGES = {"ann": 6, "bob": 3, "corp": 24}


def upload(client: palm.Client, tenant: str, pages: int) -> list[palm.Task]:
    return client.enqueue_many(
        "documents.read",
        [{"tenant": tenant, "page": page} for page in range(pages)],
        key=tenant,
        limit=4,  # no tenant takes all five slots
        key_rate=RATES[tenant],
        ordered=False,  # a page that waits for a retry does not hold up the tenant's other pages
    )


def main(client: palm.Client) -> list[str]:
    tasks = [task for tenant, pages in PAGES.items() for task in upload(client, tenant, pages)]
    return [task.result(timeout=120, returns=str) for task in tasks]


if __name__ == "__main__":
    with palm.Client() as client:
        print(*main(client), sep="\n")
