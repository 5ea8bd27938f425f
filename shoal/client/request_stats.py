"""Text for the HTTP ingress measurements that `/shoal/usage` returns for a service."""

from shoal.client.connection.client import Json
from shoal_common.text.percentages import format_percentage


def format_requests(summary: Json) -> str:
    if not summary["Requests"]:
        return "requests (5 min): none"
    rate, p95 = summary["RequestsPerSecond"], summary["P95Seconds"]
    latency = f"{p95:g} s" if p95 >= 1 else f"{1000 * p95:g} ms"
    text = (
        f"requests (5 min): {rate:{'.0f' if rate >= 10 else '.2g'}}/s, "
        f"{format_percentage(summary['Errors'] / summary['Requests'])} 5xx, "
        f"p95 {'over' if summary['IsP95Higher'] else 'under'} {latency}"
    )
    paths = ", ".join(summary["FailingPaths"])
    return f"{text}; failing paths: {paths}" if paths else text
