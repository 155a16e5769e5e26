"""Named jobs whose route has a `KeyedServer` or a `WindowedServer`."""
