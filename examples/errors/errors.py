"""Four ways for a client to handle errors. Start `palm run bank.py`, then run `python errors.py`."""

from palm import ApplicationError, Client, HandlerFailed, MessageFailed


def main(client):
    lines = []
    for rate in client.map(["EUR", "USD", "XXX"], "bank.rate", returns=float, ordered=True, errors="yield"):
        lines.append(f"{rate.kind}: {rate.text}" if isinstance(rate, HandlerFailed) else str(rate))
    for transfer in ({"account": "ann", "amount": 5}, {"account": "ann", "amount": -5}, {"account": "ann"}):
        try:
            lines.append(client.call("bank.pay", transfer, returns=str))
        except HandlerFailed as error:
            lines.append(f"{error.kind} in {error.function}: {error.text}")
        except MessageFailed as error:
            lines.append(str(error))
    job = client.job(["ann", "endless", "bob"], "bank.audit", returns=str, errors="skip")
    lines += sorted(client.submit(job))
    return [*lines, str(job.ledger)]


def describe_balance(client, account):
    try:
        return f"{account} has {client.call('bank.balance', account, returns=int)}"
    except ApplicationError as error:  # a client that imports NoSuchAccount can catch that instead
        return f"{error.status} {error.text}: {error.details}"


if __name__ == "__main__":
    with Client() as client:
        for line in main(client):
            print(line)
        print(describe_balance(client, "eve"))
