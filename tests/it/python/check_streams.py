"""Validates the server-sent events of a live node's streaming endpoints against its OpenAPI document."""

import json
import sys
import urllib.request

import jsonschema_rs

BASE = sys.argv[1]
REGISTRY = "https://node.invalid/openapi.json"
DRAFT = "https://json-schema.org/draft/2020-12/schema"
SHORT = {"stream": True, "max_tokens": 4, "seed": 1}
MESSAGES = [{"role": "user", "content": "The function returns"}]
USAGE = {"stream_options": {"include_usage": True}}

# Path, request body, and the schemas that at least one event must match.
STREAMS = [
    ("/api/v1/inference/generate", {"prompt": "Once upon a"}, {"Token", "Generated"}),
    ("/v1/chat/completions", {"messages": MESSAGES}, {"ChatCompletionChunk", "[DONE]"}),
    ("/v1/chat/completions", {"messages": MESSAGES, **USAGE}, {"ChatCompletionChunk", "[DONE]"}),
    ("/v1/completions", {"prompt": "Once upon a"}, {"TextCompletionChunk", "[DONE]"}),
]


def fetch(path, body=None):
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(BASE + path, data, {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=60) as response:
        return response.read().decode()


def events(text):
    """Yields the fields of each server-sent event."""
    for block in filter(None, text.split("\n\n")):
        lines = [line.partition(":") for line in block.splitlines() if not line.startswith(":")]
        fields = {name: value.removeprefix(" ") for name, _, value in lines}
        if fields:
            yield fields


def validation_errors(document):
    resources = jsonschema_rs.Registry([(REGISTRY, {"$schema": DRAFT, **document})])
    for path, body, expected in STREAMS:
        content = document["paths"][path]["post"]["responses"]["200"]["content"]
        schemas = content["text/event-stream"]["x-itemSchema"]["oneOf"]
        seen = set()
        for event in events(fetch(path, {**SHORT, **body})):
            matching = [schema for schema in schemas if matches_schema(event, schema, resources)]
            if len(matching) != 1:
                yield f"{path}: {event} matches {len(matching)} schemas, expected 1"
            seen.update(schema_name(schema["properties"]["data"]) for schema in matching)
        if missing := expected - seen:
            yield f"{path}: no event matches {missing}"


def schema_name(data):
    return data.get("const") or data["contentSchema"]["$ref"].rpartition("/")[2]


def matches_schema(event, schema, resources):
    properties = schema["properties"]
    if not set(schema["required"]) <= event.keys() or event.keys() - properties.keys():
        return False
    if event.get("event") != properties.get("event", {}).get("const"):
        return False
    data = properties["data"]
    if "const" in data:
        return event["data"] == data["const"]
    try:
        value = json.loads(event["data"])
    except ValueError:
        return False
    reference = {"$ref": REGISTRY + data["contentSchema"]["$ref"]}
    return jsonschema_rs.Draft202012Validator(
        reference, registry=resources, validate_formats=True
    ).is_valid(value)


if __name__ == "__main__":
    errors = list(validation_errors(json.loads(fetch("/openapi.json"))))
    print("\n".join(errors))
    sys.exit(bool(errors))
