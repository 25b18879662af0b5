#!/usr/bin/env python3
import psycopg2  # type: ignore[import-untyped]
from history import ADDRESSES, sql_transactions

# A connection must notice that its server has lost power.
TIMEOUTS = "connect_timeout=2 keepalives_idle=1 keepalives_interval=1"
sql_transactions(lambda: psycopg2.connect(f"host={ADDRESSES[0]} user=postgres {TIMEOUTS}"))
