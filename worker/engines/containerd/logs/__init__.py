"""Container log capture without dockerd.

Output is not lost when a container exits, and logging never blocks the container.

A container writes to FIFOs. The daemon and a helper process (`python -m worker.engines.containerd.logs`) both
hold them open, so buffered output survives a crash of either. Only the helper drains them. It uses splice(2),
which moves data into the log in a single step that a kill cannot interrupt.

A log is a directory of segments, each consisting of two files:

  00000001.log      raw output of both streams in order; readable with `tail -f`
  00000001.times    a 16-byte index entry per chunk: timestamp, offset and stream

Each index entry is written before its chunk, so no recovery is needed after a crash.

  segments.py    on-disk format       pipes.py     container FIFOs
  reader.py      log reader           driver.py    retention options
  recorder.py    log writer           task_logs.py daemon-side client
"""
