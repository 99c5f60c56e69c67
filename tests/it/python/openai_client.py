"""Tests a node with the official OpenAI Python SDK: requests, response parsing and exceptions.

Arguments: the base URL of a node that needs no token, the base URL of one that does, and its token.
"""

import asyncio
import hashlib
import json
import sys
import time
import urllib.request
import warnings

import openai

NO_AUTH_URL, AUTH_URL, TOKEN = sys.argv[1:4]
QUESTION = [{"role": "user", "content": "The function returns"}]
SHORT = {"model": "auto", "max_tokens": 8, "seed": 1, "temperature": 0}

# The SDK always sends a key. This node requires none on loopback and ignores it.
client = openai.OpenAI(base_url=NO_AUTH_URL, api_key="sk-none", max_retries=0, timeout=60)


def is_valid(envelope):
    """Whether the envelope passes the node's verification."""
    url = NO_AUTH_URL.removesuffix("/v1") + "/api/v1/pci/envelope/verify"
    body = json.dumps({"envelope": envelope}).encode()
    request = urllib.request.Request(url, body, {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)["valid"]


def assert_raises(error_class, call):
    """Asserts that `call` raises `error_class`, and returns the exception."""
    try:
        call()
    except error_class as error:
        return error
    raise AssertionError(f"{error_class.__name__} was not raised")


def completion_has_a_valid_envelope():
    raw = client.chat.completions.with_raw_response.create(messages=QUESTION, **SHORT)
    answer = raw.parse()
    assert answer.object == "chat.completion" and answer.id.startswith("chatcmpl-")
    assert answer.choices[0].message.role == "assistant"
    assert answer.choices[0].finish_reason in ("stop", "length")
    assert answer.usage.total_tokens == answer.usage.prompt_tokens + answer.usage.completion_tokens
    assert 0 < answer.usage.completion_tokens <= 8
    proof = answer.model_extra["bizra"]
    assert raw.headers["x-bizra-envelope"] == proof["envelope_id"] == proof["envelope"]["id"]
    assert proof["tier"] == "Edge" and "degraded" not in proof and "attempts" not in proof
    assert all("harm" in proof["envelope"]["gates"][part]["passed"] for part in ["input", "output"])
    payload = proof["envelope"]["payload"]
    assert payload["text"] == answer.choices[0].message.content
    assert payload["model"] == answer.model
    assert is_valid(proof["envelope"])
    payload["text"] += "."
    assert not is_valid(proof["envelope"])


def prompt_hash_matches(answer, messages):
    """Whether the envelope has the salted hash of these messages, computed as docs/signatures.md describes."""
    proof = answer.model_extra["bizra"]
    question = {"messages": [{"role": it["role"], "text": it["content"]} for it in messages]}
    salted = proof["salt"] + json.dumps(question, separators=(",", ":"))
    return proof["envelope"]["payload"]["prompt_hash"] == "sha256:" + hashlib.sha256(salted.encode()).hexdigest()


def prompt_hash_covers_the_history():
    messages = [
        {"role": "system", "content": "Write a manual."},
        {"role": "user", "content": [{"type": "text", "text": "What does it do?"}]},
        {"role": "assistant", "content": "It sorts."},
        *QUESTION,
    ]
    answer = client.chat.completions.create(messages=messages, **SHORT)
    envelope = answer.model_extra["bizra"]["envelope"]
    texts = ["Write a manual.", "What does it do?", "It sorts.", QUESTION[0]["content"]]
    assert prompt_hash_matches(answer, [{**message, "content": text} for message, text in zip(messages, texts)])
    assert "harm" in envelope["gates"]["history"]["passed"]
    assert is_valid(envelope)
    baseline = client.chat.completions.create(messages=QUESTION, **SHORT)
    assert prompt_hash_matches(baseline, QUESTION)
    assert answer.usage.prompt_tokens > baseline.usage.prompt_tokens


def streamed_and_unstreamed_completions_match():
    unstreamed = client.chat.completions.create(messages=QUESTION, **SHORT)
    options = {"include_usage": True}
    stream = client.chat.completions.create(
        messages=QUESTION, stream=True, stream_options=options, **SHORT
    )
    chunks = list(stream)
    assert chunks[0].choices[0].delta.role == "assistant"
    text = "".join(c.choices[0].delta.content or "" for c in chunks if c.choices)
    assert text == unstreamed.choices[0].message.content
    assert chunks[-1].usage == unstreamed.usage and chunks[-1].choices == []
    last = chunks[-2]
    assert last.choices[0].finish_reason == unstreamed.choices[0].finish_reason
    proof = last.model_extra["bizra"]
    assert proof["envelope"]["payload"]["text"] == text and is_valid(proof["envelope"])


# The SDK deprecates the legacy completions API, but other servers still rely on it.
warnings.filterwarnings("ignore", "deprecated", DeprecationWarning)


def legacy_completion_continues_the_prompt():
    prompt = "The function returns"
    answer = client.completions.create(prompt=prompt, **SHORT)
    assert answer.object == "text_completion" and answer.choices[0].text
    payload = answer.model_extra["bizra"]["envelope"]["payload"]
    assert payload["form"] == "completion" and payload["text"] == answer.choices[0].text
    assert is_valid(answer.model_extra["bizra"]["envelope"])
    chunks = list(client.completions.create(prompt=prompt, stream=True, **SHORT))
    assert "".join(chunk.choices[0].text for chunk in chunks) == answer.choices[0].text
    assert chunks[-1].choices[0].finish_reason == answer.choices[0].finish_reason


def completion_and_prompt_logprobs_agree():
    prompt = "The function returns"
    choice = client.completions.create(prompt=prompt, logprobs=2, **SHORT).choices[0]
    generated = choice.logprobs
    assert "".join(generated.tokens) == choice.text and generated.text_offset[0] == 0
    assert generated.token_logprobs == [max(top.values()) for top in generated.top_logprobs], "decoding must be greedy"
    params = {"model": "auto", "prompt": prompt + choice.text, "logprobs": 2, "echo": True}
    for max_tokens in 0, 1:
        answer = client.completions.create(max_tokens=max_tokens, **params)
        echo, echoed = answer.choices[0], answer.choices[0].logprobs
        assert echo.text.startswith(prompt + choice.text) and "".join(echoed.tokens) == echo.text
        assert echoed.token_logprobs[0] is None and echoed.top_logprobs[0] is None
        assert answer.usage.completion_tokens == max_tokens
        count = len(echoed.tokens) - max_tokens
        completion_span = slice(count - len(generated.tokens), count)
        assert echoed.tokens[completion_span] == generated.tokens
        pairs = zip(echoed.token_logprobs[completion_span], generated.token_logprobs)
        assert all(abs(one - other) < 0.01 for one, other in pairs)
        assert is_valid(answer.model_extra["bizra"]["envelope"])


def chat_returns_logprobs():
    params = {"messages": QUESTION, "logprobs": True, "top_logprobs": 3, **SHORT}
    answer = client.chat.completions.create(**params)
    tokens = answer.choices[0].logprobs.content
    assert "".join(token.token for token in tokens) == answer.choices[0].message.content
    assert all(token.logprob == token.top_logprobs[0].logprob for token in tokens)
    assert {len(token.top_logprobs) for token in tokens} == {3}
    assert len(answer.model_extra["bizra"]["envelope"]["payload"]["logprobs_hash"]) == 64
    last = list(client.chat.completions.create(stream=True, **params))[-1]
    assert last.choices[0].logprobs.content == tokens
    include = ["message.output_text.logprobs"]
    options = {"model": "auto", "max_output_tokens": 8, "temperature": 0, "top_logprobs": 1}
    response = client.responses.create(input=QUESTION, include=include, **options)
    assert [token.logprob for token in response.output[0].content[0].logprobs] == [t.logprob for t in tokens]


def each_choice_has_its_own_envelope():
    params = {"messages": QUESTION, "n": 3, "model": "auto", "max_tokens": 8, "seed": 1, "temperature": 1.5}
    answer = client.chat.completions.create(**params)
    assert [choice.index for choice in answer.choices] == [0, 1, 2]
    texts = [choice.message.content for choice in answer.choices]
    assert len(set(texts)) > 1, "each choice must have its own seed"
    proofs = [answer.model_extra["bizra"], *(choice.model_extra["bizra"] for choice in answer.choices[1:])]
    assert [proof["envelope"]["payload"]["text"] for proof in proofs] == texts
    assert len({proof["envelope_id"] for proof in proofs}) == 3
    assert all(is_valid(proof["envelope"]) for proof in proofs)
    usage = answer.usage
    assert usage.completion_tokens > 8 and usage.total_tokens == usage.prompt_tokens + usage.completion_tokens
    assert [choice.message.content for choice in client.chat.completions.create(**params).choices] == texts


def logit_bias_bans_tokens():
    create = lambda **overrides: client.completions.create(prompt="The function returns", **SHORT, **overrides)
    unbiased = create().choices[0].text
    banned = create(logit_bias={str(token): -100 for token in range(1000)}).choices[0].text
    assert banned != unbiased


def typical_agent_parameters_are_accepted():
    tool = {"type": "function", "function": {"name": "look", "parameters": {"type": "object"}}}
    refusal = {"role": "assistant", "content": [{"type": "refusal", "refusal": "I can't."}]}
    messages = [
        {"role": "system", "content": "Write a manual."},
        {"role": "user", "content": "What does it do?"},
        refusal,
        {"role": "developer", "content": "Answer now."},
        *QUESTION,
    ]
    answer = client.chat.completions.create(
        model="auto",
        messages=messages,
        max_completion_tokens=32_000,
        tools=[tool],
        tool_choice="none",
        parallel_tool_calls=False,
        reasoning_effort="low",
        frequency_penalty=0.2,
        presence_penalty=0.1,
        seed=-1,
        stop="",
        top_p=0,
        store=False,
        metadata={"a": "b"},
        extra_body={"top_k": 40, "min_p": 0.05, "repetition_penalty": 1.1, "cache_prompt": True},
    )
    assert answer.choices[0].finish_reason in ("stop", "length")
    envelope = answer.model_extra["bizra"]["envelope"]
    parameters = envelope["payload"]["parameters"]
    assert (parameters["top_k"], parameters["repeat_penalty"]) == (40, 1.1) and is_valid(envelope)


def assistant_prefill_is_continued():
    question = [{"role": "user", "content": "What does it return?"}]
    prefilled = [*question, {"role": "assistant", "content": "The function returns"}]
    answer = client.chat.completions.create(messages=prefilled, **SHORT)
    assert prompt_hash_matches(answer, prefilled)
    baseline = client.chat.completions.create(messages=question, **SHORT)
    assert answer.choices[0].message.content != baseline.choices[0].message.content


def models_are_listed_and_retrieved():
    models = list(client.models.list())
    assert models[0].id == "auto" and len(models) == 3
    assert models[2].model_extra["bizra"]["capabilities"] == ["embedding"]
    model = client.models.retrieve(models[1].id)
    assert model.model_extra["bizra"]["tier"] == "Edge"
    named = client.chat.completions.create(messages=QUESTION, **{**SHORT, "model": model.id})
    assert named.model == model.id
    assert assert_raises(openai.NotFoundError, lambda: client.models.retrieve("gpt")).code == "model_not_found"


def errors_map_to_sdk_exceptions():
    create = client.chat.completions.create
    error = assert_raises(openai.NotFoundError, lambda: create(model="gpt", messages=QUESTION))
    assert (error.code, error.param, error.type) == ("model_not_found", "model", "invalid_request_error")
    assert "gpt" in error.message and error.request_id
    tool = {"type": "function", "function": {"name": "a", "parameters": {}}}
    for overrides, param in [
        ({"tools": [tool]}, "tools"),
        ({"n": 9}, "n"),
        ({"temperature": 3}, "temperature"),
        ({"response_format": {"type": "json_schema", "json_schema": {"schema": 1}}}, "response_format"),
        ({"top_logprobs": 2}, "top_logprobs"),
        ({"extra_body": {"prompt_logprobs": 1}}, "prompt_logprobs"),
        ({"messages": [{"role": "tool", "content": "a", "tool_call_id": None}]}, "messages[0].tool_call_id"),
    ]:
        body = {"model": "auto", "messages": QUESTION, **overrides}
        error = assert_raises(openai.BadRequestError, lambda: create(**body))
        assert error.param == param, error


def json_schema_and_required_tool_call_are_enforced():
    point = {"type": "object", "properties": {"x": {"type": "boolean"}}, "required": ["x"]}
    point["additionalProperties"] = False
    params = {**SHORT, "max_tokens": 32}
    create = lambda **overrides: client.chat.completions.create(messages=QUESTION, **params, **overrides)
    response_format = {"type": "json_schema", "json_schema": {"name": "point", "schema": point}}
    answer = create(response_format=response_format)
    assert type(json.loads(answer.choices[0].message.content)["x"]) is bool, answer
    tool = {"type": "function", "function": {"name": "move", "parameters": point}}
    answer = create(tools=[tool], tool_choice="required")
    (call,) = answer.choices[0].message.tool_calls
    assert call.function.name == "move" and answer.choices[0].finish_reason == "tool_calls"
    assert type(json.loads(call.function.arguments)["x"]) is bool, call
    assert is_valid(answer.model_extra["bizra"]["envelope"])
    params["max_tokens"] = answer.usage.completion_tokens - 3
    assert create(tools=[tool], tool_choice="required").choices[0].finish_reason == "length"


def embeddings_are_normalized_and_input_is_validated():
    texts = ["ask before you act", "asking before acting", "quarterly revenue"]
    # By default the SDK requests base64 and decodes it.
    answer = client.embeddings.create(model="auto", input=texts)
    assert answer.object == "list" and answer.model == "encoder"
    assert [item.index for item in answer.data] == [0, 1, 2]
    vectors = [list(item.embedding) for item in answer.data]
    assert all(len(vector) == 32 for vector in vectors)
    assert all(abs(sum(x * x for x in vector) - 1) < 1e-5 for vector in vectors)
    dot = lambda a, b: sum(x * y for x, y in zip(a, b))
    assert answer.usage.total_tokens == answer.usage.prompt_tokens > 0
    assert not answer.model_extra["bizra"].get("tokens_estimated")

    plain = client.embeddings.create(
        model=answer.model, input=texts[0], encoding_format="float", dimensions=32, user="ann"
    )
    assert dot(plain.data[0].embedding, vectors[0]) > 0.99999

    def rejection(**overrides):
        body = {"model": "auto", "input": "a", **overrides}
        error = assert_raises(openai.BadRequestError, lambda: client.embeddings.create(**body))
        return error.param, error.code

    assert rejection(dimensions=256) == ("dimensions", "unsupported_value")
    assert rejection(input=[1, 2]) == ("input", "INVALID_FIELD")
    assert rejection(input=[[1, 2]]) == ("input", "INVALID_FIELD")
    assert rejection(input=["a", ""]) == ("input[1]", "EMPTY_INPUT")
    assert rejection(input=[]) == ("input", "INVALID_FIELD")
    assert rejection(input=["a"] * 2049) == ("input", "INVALID_FIELD")
    assert rejection(input="a " * 100, extra_body={"truncate": False}) == ("input", "context_length_exceeded")
    embed = lambda: client.embeddings.create(model="text-embedding-3-small", input="a")
    assert assert_raises(openai.NotFoundError, embed).code == "model_not_found"
    chat = lambda: client.chat.completions.create(model="encoder", messages=QUESTION)
    assert assert_raises(openai.BadRequestError, chat).code == "MODEL_UNABLE"


def token_is_accepted_as_api_key():
    def chat_with_key(key):
        keyed_client = openai.OpenAI(base_url=AUTH_URL, api_key=key, max_retries=0, timeout=60)
        return keyed_client.chat.completions.create(messages=QUESTION, **SHORT)

    error = assert_raises(openai.AuthenticationError, lambda: chat_with_key("sk-none"))
    assert (error.status_code, error.code) == (401, "invalid_api_key")
    assert chat_with_key(TOKEN).choices[0].message.content is not None


def in_flight():
    """Returns the number of HTTP requests in flight, excluding this metrics request."""
    url = NO_AUTH_URL.removesuffix("/v1") + "/api/v1/metrics"
    with urllib.request.urlopen(url, timeout=60) as response:
        for line in response.read().decode().splitlines():
            if line.startswith("bizra_http_requests_in_flight "):
                return int(line.split()[1]) - 1
    raise AssertionError("no such metric")


def closing_a_stream_cancels_generation():
    long = {**SHORT, "max_tokens": 450}
    stream = client.chat.completions.create(messages=QUESTION, stream=True, **long)
    next(iter(stream))
    stream.close()
    started = time.monotonic()
    while in_flight() > 0:
        assert time.monotonic() - started < 10
        time.sleep(0.01)
    # The engine's slot must be free too: otherwise this would wait for hundreds of tokens.
    client.chat.completions.create(messages=QUESTION, **SHORT)


async def concurrent_requests_all_succeed():
    async with openai.AsyncOpenAI(
        base_url=NO_AUTH_URL, api_key="sk-none", max_retries=0, timeout=120
    ) as async_client:
        create = lambda n: async_client.chat.completions.create(messages=QUESTION, **{**SHORT, "seed": n})
        answers = await asyncio.gather(*(create(n) for n in range(32)))
        ids = {answer.model_extra["bizra"]["envelope_id"] for answer in answers}
        assert len(ids) == 32
        stream = await async_client.chat.completions.create(messages=QUESTION, stream=True, **SHORT)
        chunks = [chunk async for chunk in stream]
        assert chunks[-1].model_extra["bizra"]["envelope"]["id"].startswith("pci_")


for check in [
    completion_has_a_valid_envelope,
    prompt_hash_covers_the_history,
    streamed_and_unstreamed_completions_match,
    legacy_completion_continues_the_prompt,
    completion_and_prompt_logprobs_agree,
    chat_returns_logprobs,
    each_choice_has_its_own_envelope,
    logit_bias_bans_tokens,
    typical_agent_parameters_are_accepted,
    assistant_prefill_is_continued,
    models_are_listed_and_retrieved,
    errors_map_to_sdk_exceptions,
    json_schema_and_required_tool_call_are_enforced,
    embeddings_are_normalized_and_input_is_validated,
    token_is_accepted_as_api_key,
    closing_a_stream_cancels_generation,
]:
    check()
    print(check.__name__, flush=True)
asyncio.run(concurrent_requests_all_succeed())
print(concurrent_requests_all_succeed.__name__)
