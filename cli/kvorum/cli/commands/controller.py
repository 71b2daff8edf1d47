"""`kvorum controller`: runs the controller of one `KvorumCluster`."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket

import click

from kvorum.cli.output import common_options
from kvorum.cli.signals import until_signal
from kvorum.node.runtime.logs import use_json_logs
from kvorum.tools.kubernetes.probes import serve_probes


@click.command("controller")
@click.argument("name")
@click.option("--kube-namespace", help="Default: the namespace of the pod or of the kubeconfig.")
@click.option("--http-listen", metavar="HOST:PORT", help="Serve /livez and /readyz here.")
@common_options
def command(
    *, name: str, kube_namespace: str | None, http_listen: str | None, as_json: bool
) -> None:
    """Scale and roll out the KvorumCluster NAME, until Ctrl-C or SIGTERM.

    The Helm chart runs it. Steps are logged to stderr, as JSON with --json. Of several controllers,
    one is active and the others stand by.
    """
    for log in map(logging.getLogger, ("kvorum.autoscaler", __package__)):
        log.setLevel(min(log.getEffectiveLevel(), logging.INFO))
    if as_json:
        use_json_logs("", "controller")
    asyncio.run(until_signal(_run(name, kube_namespace, http_listen)))


async def _run(name: str, namespace: str | None, http_listen: str | None) -> None:
    # These need the optional extra, which the help does not.
    from kvorum.autoscaler.kubernetes import api, controller, election  # noqa: PLC0415
    from kvorum.autoscaler.kubernetes.credentials import ClusterCredentials  # noqa: PLC0415
    from kvorum.tools.kubernetes.certificates import issue, new_ca  # noqa: PLC0415

    async with (
        api.connect(namespace) as kubernetes,
        contextlib.aclosing(ClusterCredentials(kubernetes, new_ca, issue)) as credentials,
        contextlib.AsyncExitStack() as stack,
    ):
        lock = election.LeaseLock(kubernetes, socket.gethostname())
        running = controller.ClusterController(kubernetes, name, lock, credentials.connect)
        if http_listen:
            stack.callback((await serve_probes(http_listen, running.probes)).close)
        await running.run()
