"""The objects that run a job on Kubernetes: an Indexed Job, its Service, Secret and NetworkPolicy."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field
from typing import Any, TypeAlias

from taskgraph.core.etcd.tls import sign_for_peers
from taskgraph.data_classes import dataclass
from taskgraph.launch.kubernetes.identity import FIELDS, JOB_LABEL, SECRET
from taskgraph.launch.kubernetes.link import CREDENTIALS
from taskgraph.launch.kubernetes.spelling import literal
from taskgraph.launch.pods import FAILED, REPLACE

Object: TypeAlias = dict[str, Any]

VOLUME = "/checkpoints"
"""Where a pod has the volume."""
_CONTAINER = "taskgraph"
_TERMINATED = 128 + 15
"""The status of a pod that gets SIGTERM while Python starts."""
_CRASHES = 6
"""How often the pod of one index may crash or run out of memory before the Job fails."""
_PLAIN = re.compile(r"(?![yYnN]\Z)(--)?[A-Za-z/][\w./-]*", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """What to run, and on what. Amounts are quantities of Kubernetes, and count for each pod.

    Attributes
    ----------
    command
        The command of each pod.
    environ
        Its variables.
    secrets
        The names of Secrets whose entries become variables too.
    devices
        The number of each extended resource, such as ``nvidia.com/gpu``.
    claim
        The name of a PersistentVolumeClaim, for `VOLUME`.
    queue
        The name of a LocalQueue of Kueue.
    grace_s
        The time from SIGTERM to SIGKILL.
    """

    name: str
    image: str
    pods: int
    command: Sequence[str]
    cpus: str
    grace_s: int
    user: int
    namespace: str | None = None
    environ: Mapping[str, str] = field(default_factory=dict)
    secrets: Sequence[str] = ()
    memory: str | None = None
    shared_memory: str | None = None
    devices: Mapping[str, int] = field(default_factory=dict)
    claim: str | None = None
    queue: str | None = None
    node_labels: Mapping[str, str] = field(default_factory=dict)
    pull_secrets: Sequence[str] = ()
    service_account: str | None = None


def objects(work: Workload) -> list[Object]:
    """Return the objects, with new credentials. The Job is last, so that its pods find the others."""
    pods = {JOB_LABEL: work.name}
    files = {name: base64.b64encode(pem).decode() for name, pem in zip(CREDENTIALS, sign_for_peers(), strict=True)}
    policy = {
        "podSelector": {"matchLabels": pods},
        "policyTypes": ["Ingress"],
        "ingress": [{"from": [{"podSelector": {"matchLabels": pods}}]}],
    }
    service = {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": pods}
    queued = {"kueue.x-k8s.io/queue-name": work.queue} if work.queue else {}
    return [
        _head(work, "v1", "Secret", _secret_name(work)) | {"type": "kubernetes.io/tls", "data": files},
        _head(work, "networking.k8s.io/v1", "NetworkPolicy", work.name) | {"spec": policy},
        _head(work, "v1", "Service", work.name) | {"spec": service},
        _head(work, "batch/v1", "Job", work.name, queued) | {"spec": _job(work)},
    ]


def as_yaml(documents: Iterable[Object]) -> str:
    """Return objects as ``kubectl`` reads them."""
    import yaml  # slow to import, and only this command needs it

    def text(dumper: Any, value: str) -> Any:
        # kubectl takes more for a number or a truth value than PyYAML does, such as 1e3 and y.
        return dumper.represent_scalar("tag:yaml.org,2002:str", value, None if _PLAIN.fullmatch(value) else '"')

    dumper: Any = type("Dumper", (yaml.SafeDumper,), {"ignore_aliases": lambda self, value: True})
    dumper.add_representer(str, text)
    return str(yaml.dump_all(documents, Dumper=dumper, sort_keys=False, width=2**30))


def _secret_name(work: Workload) -> str:
    return f"{work.name}-taskgraph"  # a plain name could be that of a Secret of the user, which apply would overwrite


def _labels(work: Workload) -> dict[str, str]:
    return {"app.kubernetes.io/name": "taskgraph", "app.kubernetes.io/instance": work.name}


def _head(work: Workload, version: str, kind: str, name: str, labels: Mapping[str, str] | None = None) -> Object:
    metadata = _given(name=name, namespace=work.namespace, labels={**_labels(work), **(labels or {})})
    return {"apiVersion": version, "kind": kind, "metadata": metadata}


def _given(**fields: object) -> Object:
    return {name: value for name, value in fields.items() if value not in (None, [], {})}


def _job(work: Workload) -> Object:
    def on_status(action: str, *values: int) -> Object:
        return {"action": action, "onExitCodes": {"containerName": _CONTAINER, "operator": "In", "values": [*values]}}

    rules = [on_status("FailJob", FAILED), on_status("Ignore", REPLACE, _TERMINATED)]
    # A pod without a limit that exhausts its node's memory is evicted with this condition too, again and again.
    if work.memory:
        rules.append({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]})
    return _given(
        suspend=True if work.queue else None,  # until Kueue admits it
        completionMode="Indexed",
        completions=work.pods,
        parallelism=work.pods,
        backoffLimitPerIndex=_CRASHES,
        maxFailedIndexes=0,
        podReplacementPolicy="Failed",
        podFailurePolicy={"rules": rules},
        successPolicy={"rules": [{"succeededIndexes": "0"}]},  # a pod that is missing at the end is not waited for
        template={"metadata": {"labels": _labels(work)}, "spec": _pod(work)},
    )


def _pod(work: Workload) -> Object:
    apart = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {JOB_LABEL: work.name}}}
    volumes = [
        {"name": "shared-memory", "emptyDir": _given(medium="Memory", sizeLimit=work.shared_memory)},
        {"name": "credentials", "secret": {"secretName": _secret_name(work), "defaultMode": 0o440}},
        *([{"name": "checkpoints", "persistentVolumeClaim": {"claimName": work.claim}}] if work.claim else []),
    ]
    return _given(
        subdomain=work.name,
        restartPolicy="Never",
        shareProcessNamespace=True,  # as process 1, Python would miss an early SIGTERM, and reap no keeper
        terminationGracePeriodSeconds=work.grace_s,
        serviceAccountName=work.service_account,
        automountServiceAccountToken=False,
        enableServiceLinks=False,
        imagePullSecrets=[{"name": name} for name in work.pull_secrets],
        nodeSelector=dict(work.node_labels),
        tolerations=[{"key": device, "operator": "Exists", "effect": "NoSchedule"} for device in work.devices],
        affinity={
            "podAntiAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": apart}]
            }
        },
        securityContext={
            "runAsNonRoot": True,
            "runAsUser": work.user,
            "runAsGroup": work.user,
            "fsGroup": work.user,
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        containers=[_container(work)],
        volumes=volumes,
    )


def _container(work: Workload) -> Object:
    limits = _given(memory=work.memory, **work.devices)  # none for CPUs: all ranks would wait for a throttled one
    return _given(
        name=_CONTAINER,
        image=work.image,
        command=[literal(word) for word in work.command],
        env=[
            *({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}} for name, path in FIELDS.items()),
            *({"name": name, "value": literal(value)} for name, value in work.environ.items()),
        ],
        envFrom=[{"secretRef": {"name": name}} for name in work.secrets],
        resources=_given(requests={"cpu": work.cpus, **limits}, limits=limits),
        securityContext={"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        terminationMessagePolicy="FallbackToLogsOnError",
        volumeMounts=[
            {"name": "shared-memory", "mountPath": "/dev/shm"},
            {"name": "credentials", "mountPath": str(SECRET), "readOnly": True},
            *([{"name": "checkpoints", "mountPath": VOLUME}] if work.claim else []),
        ],
    )
