"""Concurrent reading of several API streams, such as the logs of all services."""

from collections.abc import Callable, Iterator, Sequence
from queue import SimpleQueue
from threading import Thread

from shoal.cli.session import Session
from shoal.client.connection.client import Client
from shoal.client.errors import CliError

type Reader[T] = Callable[[Client], Iterator[T]]


def merge_streams[T](session: Session, readers: Sequence[Reader[T]]) -> Iterator[T]:
    """Yield items from all streams in arrival order.

    If a stream fails, its error is raised after the other streams have closed.
    """
    queue: SimpleQueue[tuple[T] | CliError | None] = SimpleQueue()

    def read(reader: Reader[T]) -> None:
        failure = None
        try:
            with session.open_client() as client:
                for item in reader(client):
                    queue.put((item,))
        except CliError as error:
            failure = error
        # A CliError or None marks the end of the stream.
        queue.put(failure)

    # Use daemon threads, because an idle stream can block for hours.
    for reader in readers:
        Thread(target=read, args=(reader,), daemon=True).start()
    failures = []
    open_streams = len(readers)
    while open_streams:
        message = queue.get()
        if isinstance(message, tuple):
            yield message[0]
            continue
        open_streams -= 1
        if message is not None:
            failures.append(message)
    if failures:
        raise failures[0]
