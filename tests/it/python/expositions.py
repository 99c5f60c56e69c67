"""Validates an OpenMetrics and a Prometheus text exposition with the strict parsers of prometheus_client."""

import sys

from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse_prometheus


def families(parse, path):
    with open(path, encoding="utf-8") as file:
        return {family.name: family for family in parse(file.read())}


def samples(family):
    return {(sample.name, tuple(sorted(sample.labels.items()))) for sample in family.samples}


open_metrics, prometheus = families(parse_openmetrics, sys.argv[1]), families(parse_prometheus, sys.argv[2])
assert len(open_metrics) > 30, sorted(open_metrics)
for name, family in open_metrics.items():
    assert family.documentation, name
    assert family.type != "unknown", name
    if family.unit:
        assert name.endswith("_" + family.unit), name
    # The Prometheus text format names an info family after its sample, with the suffix `_info`.
    counterpart = prometheus.get(name) or prometheus.get(name + "_info")
    assert counterpart is not None, f"{name} is missing in the Prometheus text format"
    assert counterpart.type == {"info": "gauge"}.get(family.type, family.type), name
    if family.samples and family.type != "info":
        assert samples(family) & samples(counterpart), name
unknown = [name for name, family in prometheus.items() if family.type in ("unknown", "untyped")]
assert not unknown, unknown
