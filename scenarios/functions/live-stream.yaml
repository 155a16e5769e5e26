# What this proves: a live stream loses and repeats nothing on a faulty link, and only the crash of its instance cuts it.
# The reader then subscribes again from its position, and ends up with every entry once and in order.
palm: scenario/1
name: live-stream
about: A live stream survives lost, duplicated and reordered frames and a reset, and ends when its instance crashes.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 60s, settle: 30s}
world:
  hosts: {edge: , one: , two: }
  servers:
    feed: {run: "live.py:Feed", hosts: [one, two]}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
programs:
  - {id: reader, host: edge, run: "live.py:main"}
script:
  - {id: lossy, at: 1s, do: lose, link: "edge <-> *", chance: 20%, for: 5s}
  - {id: doubled, at: 1s, do: twice, link: "edge <-> *", chance: 20%, for: 5s}
  - {id: mixed, at: 1s, do: shuffle, link: "edge <-> *", chance: 20%, for: 5s}
  - {id: broken, at: 3s, do: reset, link: "edge <-> *"}
  - {id: die, when: {event: mark, name: late}, do: crash, who: that}
