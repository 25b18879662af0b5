"""A web server that queues a job for each request, and a worker that stores the jobs.

The variable BUG plants a bug: `reconnect` keeps a broken connection, `pid` trusts a stale pid file, and `fsync`
rewrites the worker's state without a sync.
"""

import contextlib
import json
import os
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psycopg2
import redis

BUG = os.environ["BUG"]
STATE = Path("/state/count.json")
PID = Path("/run/web.pid")
queue = redis.Redis("redis", socket_timeout=2, socket_connect_timeout=2)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        status = 503
        with contextlib.suppress(redis.RedisError):
            queue.lpush("jobs", self.path)
            status = 200
        self.send_response(status)
        self.end_headers()

    def log_message(self, *_):
        pass


def web():
    if BUG == "pid":
        if PID.exists():
            sys.exit("the server already runs")
        PID.write_text(str(os.getpid()))
    ThreadingHTTPServer(("", 8000), Handler).serve_forever()


def save(count):
    if BUG == "fsync":
        STATE.write_text(json.dumps(count))
        return
    with STATE.with_suffix(".new").open("w") as file:
        json.dump(count, file)
        file.flush()
        os.fsync(file.fileno())
    STATE.with_suffix(".new").replace(STATE)


def worker():
    count = json.loads(STATE.read_text()) if STATE.exists() else 0
    database = None
    while True:
        try:
            database = database or psycopg2.connect(
                host="postgres",
                user="postgres",
                connect_timeout=2,
                tcp_user_timeout=5000,
                keepalives_idle=2,
                keepalives_interval=1,
            )
            jobs = queue.rpop("jobs", 100) or []
            with database, database.cursor() as cursor:
                cursor.execute("CREATE TABLE IF NOT EXISTS done (job bytea)")
                cursor.executemany("INSERT INTO done VALUES (%s)", [(job,) for job in jobs])
            count += len(jobs)
            save(count)
            Path("/dev/shm/worked").touch()
        except (psycopg2.Error, redis.RedisError, OSError) as error:
            print(error)
            if BUG != "reconnect":
                database = None
        time.sleep(0.5)


{"web": web, "worker": worker}[sys.argv[1]]()
