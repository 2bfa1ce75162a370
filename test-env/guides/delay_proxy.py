"""A TCP proxy on the loopback interface that delays the server's data, as a long link would."""

import argparse
import asyncio
import time


async def copy(source: asyncio.StreamReader, destination: asyncio.StreamWriter, delay_s: float) -> None:
    """Passes on the data, and then the end of the stream, each `delay_s` after its arrival."""
    queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

    async def receive() -> None:
        try:
            while data := await source.read(65536):
                queue.put_nowait((time.monotonic() + delay_s, data))
        except OSError:
            pass
        queue.put_nowait((time.monotonic() + delay_s, b""))

    receiver = asyncio.create_task(receive())
    while True:
        due, data = await queue.get()
        await asyncio.sleep(due - time.monotonic())
        if not data or destination.is_closing():
            break
        destination.write(data)
    destination.close()
    await receiver


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("listen_port", type=int)
    parser.add_argument("server")
    parser.add_argument("server_port", type=int)
    parser.add_argument("delay_s", type=float)
    arguments = parser.parse_args()

    async def serve(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        try:
            from_server, to_server = await asyncio.open_connection(arguments.server, arguments.server_port)
        except OSError:
            to_client.close()
            return
        await asyncio.gather(copy(from_client, to_server, 0), copy(from_server, to_client, arguments.delay_s))

    listener = await asyncio.start_server(serve, "127.0.0.1", arguments.listen_port)
    await listener.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
