"""The payloads of crash.yaml."""


def orders(random):
    return [b'{"item": "tar", "count": %d, "pickup": "2030-01-02T09:30:00"}' % count for count in range(1, 41)]
