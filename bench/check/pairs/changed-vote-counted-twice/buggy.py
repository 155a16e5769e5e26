from typing import Literal

import redis

import palm

REQUEST_TTL = 24 * 3600


class Forum(palm.RegisteredServer):
    def __init__(self) -> None:
        self.redis = redis.Redis.from_url("redis://127.0.0.1:6379", decode_responses=True)

    @palm.rpc
    def submit(self, author: str, title: str, link: str | None = None) -> str:
        """Create a post and return its id."""
        if not title.strip() or len(title) > 300:
            raise ValueError("a title must have 1 to 300 characters")
        post_id = self.message.id
        self.redis.hset(f"post:{post_id}", mapping={"author": author, "title": title.strip(), "link": link or ""})
        return post_id

    @palm.rpc
    def vote(self, post_id: str, user: str, direction: Literal["up", "down"] | None = "up") -> None:
        """Cast or change a user's vote. A direction of None withdraws it."""
        post, votes, request = f"post:{post_id}", f"votes:{post_id}", f"request:{self.message.id}"
        author = self.redis.hget(post, "author")
        if author is None:
            raise LookupError(f"no post {post_id}")
        if author == user:
            raise ValueError("you cannot vote on your own post")
        if self.redis.exists(request):
            return
        previous = self.redis.hget(votes, user)
        with self.redis.pipeline() as pipe:
            if previous is not None:
                pipe.hincrby(post, previous, -1)
            if direction is None:
                pipe.hdel(votes, user)
            else:
                pipe.hset(votes, user, direction)
                pipe.hincrby(post, direction, 1)
            pipe.set(request, 1, ex=REQUEST_TTL)
            pipe.execute()

    @palm.rpc
    def score(self, post_id: str) -> dict[str, int]:
        author, up, down = self.redis.hmget(f"post:{post_id}", ["author", "up", "down"])
        if author is None:
            raise LookupError(f"no post {post_id}")
        return {"up": int(up or 0), "down": int(down or 0)}
