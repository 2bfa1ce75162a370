"""Polls a VIP over HTTP from several client addresses until standard input is closed.

Usage: clients.py VIP ADDRESS...
Prints a JSON list with one [address, start time, name of the host that replied or null] for each request.
"""

import asyncio
import json
import sys
import time

INTERVAL_S = 0.05
TIMEOUT_S = 0.5

Sample = tuple[str, float, str | None]


async def fetch(vip: str, address: str) -> str:
    reader, writer = await asyncio.open_connection(vip, 80, local_addr=(address, 0))
    try:
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        return (await reader.read()).decode().partition("\r\n\r\n")[2].strip()
    finally:
        writer.close()


async def sample(vip: str, address: str) -> Sample:
    start = time.monotonic()
    try:
        return address, start, await asyncio.wait_for(fetch(vip, address), TIMEOUT_S) or None
    except OSError:
        return address, start, None


async def main(vip: str, addresses: list[str]) -> None:
    finished = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    requests: list[asyncio.Task[Sample]] = []
    while not finished.done():
        requests += [asyncio.create_task(sample(vip, address)) for address in addresses]
        await asyncio.sleep(INTERVAL_S)
    json.dump(await asyncio.gather(*requests), sys.stdout)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2:]))
