"""Three ways for a client to handle errors. Start `palm run bank.py`, then run `python errors.py`."""

from palm import Client, HandlerFailed, MessageFailed


def main(client):
    said = []
    for rate in client.map(["EUR", "USD", "XXX"], "bank.rate", returns=float, ordered=True, errors="yield"):
        said.append(f"{rate.kind}: {rate.text}" if isinstance(rate, HandlerFailed) else str(rate))
    for transfer in ({"account": "ann", "amount": 5}, {"account": "ann", "amount": -5}, {"account": "ann"}):
        try:
            said.append(client.call("bank.pay", transfer, returns=str))
        except HandlerFailed as error:
            said.append(f"{error.kind} in {error.function}: {error.text}")
        except MessageFailed as error:
            said.append(str(error))
    job = client.job(["ann", "endless", "bob"], "bank.audit", returns=str, errors="skip")
    said += sorted(client.submit(job))
    return [*said, str(job.ledger)]


if __name__ == "__main__":
    with Client() as client:
        for line in main(client):
            print(line)
