"""Background tasks on PALM and on Celery with Redis, each with one producer and one worker process."""
