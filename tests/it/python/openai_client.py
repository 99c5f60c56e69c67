"""Holds a node against OpenAI's own Python package: what it sends, reads and raises.

Called with the base URL of a node that needs no token, that of one that needs its token, and this
token.
"""

import asyncio
import hashlib
import json
import sys
import time
import urllib.request
import warnings

import openai

OPEN, CLOSED, TOKEN = sys.argv[1:4]
QUESTION = [{"role": "user", "content": "The function returns"}]
SHORT = {"model": "auto", "max_tokens": 8, "seed": 1, "temperature": 0}

# A key is always sent. This node needs none from its own machine and does not look at it.
client = openai.OpenAI(base_url=OPEN, api_key="sk-none", max_retries=0, timeout=60)


def is_valid(envelope):
    """Whether the node holds this envelope for valid."""
    url = OPEN.removesuffix("/v1") + "/api/v1/pci/envelope/verify"
    body = json.dumps({"envelope": envelope}).encode()
    request = urllib.request.Request(url, body, {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=60) as answer:
        return json.load(answer)["valid"]


def raised(error, call):
    """The error of this class that the call raises."""
    try:
        call()
    except error as found:
        return found
    raise AssertionError(f"{error.__name__} was not raised")


def a_whole_answer_brings_its_proof():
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


def signs(answer, messages):
    """Whether the envelope has the salted hash of these messages, computed as docs/signatures.md describes."""
    proof = answer.model_extra["bizra"]
    question = {"messages": [{"role": it["role"], "text": it["content"]} for it in messages]}
    salted = proof["salt"] + json.dumps(question, separators=(",", ":"))
    return proof["envelope"]["payload"]["prompt_hash"] == "sha256:" + hashlib.sha256(salted.encode()).hexdigest()


def a_conversation_is_proved_with_its_history():
    messages = [
        {"role": "system", "content": "Write a manual."},
        {"role": "user", "content": [{"type": "text", "text": "What does it do?"}]},
        {"role": "assistant", "content": "It sorts."},
        *QUESTION,
    ]
    answer = client.chat.completions.create(messages=messages, **SHORT)
    envelope = answer.model_extra["bizra"]["envelope"]
    texts = ["Write a manual.", "What does it do?", "It sorts.", QUESTION[0]["content"]]
    assert signs(answer, [{**message, "content": text} for message, text in zip(messages, texts)])
    assert "harm" in envelope["gates"]["history"]["passed"]
    assert is_valid(envelope)
    alone = client.chat.completions.create(messages=QUESTION, **SHORT)
    assert signs(alone, QUESTION)
    assert answer.usage.prompt_tokens > alone.usage.prompt_tokens


def a_stream_says_the_same_as_the_whole():
    whole = client.chat.completions.create(messages=QUESTION, **SHORT)
    options = {"include_usage": True}
    stream = client.chat.completions.create(
        messages=QUESTION, stream=True, stream_options=options, **SHORT
    )
    chunks = list(stream)
    assert chunks[0].choices[0].delta.role == "assistant"
    text = "".join(c.choices[0].delta.content or "" for c in chunks if c.choices)
    assert text == whole.choices[0].message.content
    assert chunks[-1].usage == whole.usage and chunks[-1].choices == []
    last = chunks[-2]
    assert last.choices[0].finish_reason == whole.choices[0].finish_reason
    proof = last.model_extra["bizra"]
    assert proof["envelope"]["payload"]["text"] == text and is_valid(proof["envelope"])


# The package calls them deprecated, and other servers live by them.
warnings.filterwarnings("ignore", "deprecated", DeprecationWarning)


def a_text_is_continued():
    prompt = "The function returns"
    answer = client.completions.create(prompt=prompt, **SHORT)
    assert answer.object == "text_completion" and answer.choices[0].text
    payload = answer.model_extra["bizra"]["envelope"]["payload"]
    assert payload["form"] == "completion" and payload["text"] == answer.choices[0].text
    assert is_valid(answer.model_extra["bizra"]["envelope"])
    chunks = list(client.completions.create(prompt=prompt, stream=True, **SHORT))
    assert "".join(chunk.choices[0].text for chunk in chunks) == answer.choices[0].text
    assert chunks[-1].choices[0].finish_reason == answer.choices[0].finish_reason


def the_same_tokens_are_as_likely_in_an_answer_and_in_a_prompt():
    prompt = "The function returns"
    choice = client.completions.create(prompt=prompt, logprobs=2, **SHORT).choices[0]
    written = choice.logprobs
    assert "".join(written.tokens) == choice.text and written.text_offset[0] == 0
    assert written.token_logprobs == [max(top.values()) for top in written.top_logprobs], "it is greedy"
    texts = {"model": "auto", "prompt": prompt + choice.text, "logprobs": 2, "echo": True}
    for more in 0, 1:
        answer = client.completions.create(max_tokens=more, **texts)
        echo, read = answer.choices[0], answer.choices[0].logprobs
        assert echo.text.startswith(prompt + choice.text) and "".join(read.tokens) == echo.text
        assert read.token_logprobs[0] is None and read.top_logprobs[0] is None
        assert answer.usage.completion_tokens == more
        count = len(read.tokens) - more
        of_answer = slice(count - len(written.tokens), count)
        assert read.tokens[of_answer] == written.tokens
        pairs = zip(read.token_logprobs[of_answer], written.token_logprobs)
        assert all(abs(one - other) < 0.01 for one, other in pairs)
        assert is_valid(answer.model_extra["bizra"]["envelope"])


def a_chat_tells_how_likely_its_tokens_were():
    asked = {"messages": QUESTION, "logprobs": True, "top_logprobs": 3, **SHORT}
    answer = client.chat.completions.create(**asked)
    tokens = answer.choices[0].logprobs.content
    assert "".join(token.token for token in tokens) == answer.choices[0].message.content
    assert all(token.logprob == token.top_logprobs[0].logprob for token in tokens)
    assert {len(token.top_logprobs) for token in tokens} == {3}
    assert len(answer.model_extra["bizra"]["envelope"]["payload"]["logprobs_hash"]) == 64
    last = list(client.chat.completions.create(stream=True, **asked))[-1]
    assert last.choices[0].logprobs.content == tokens
    include = ["message.output_text.logprobs"]
    options = {"model": "auto", "max_output_tokens": 8, "temperature": 0, "top_logprobs": 1}
    response = client.responses.create(input=QUESTION, include=include, **options)
    assert [token.logprob for token in response.output[0].content[0].logprobs] == [t.logprob for t in tokens]


def several_answers_each_have_their_proof():
    asked = {"messages": QUESTION, "n": 3, "model": "auto", "max_tokens": 8, "seed": 1, "temperature": 1.5}
    answer = client.chat.completions.create(**asked)
    assert [choice.index for choice in answer.choices] == [0, 1, 2]
    texts = [choice.message.content for choice in answer.choices]
    assert len(set(texts)) > 1, "each has a seed of its own"
    proofs = [answer.model_extra["bizra"], *(choice.model_extra["bizra"] for choice in answer.choices[1:])]
    assert [proof["envelope"]["payload"]["text"] for proof in proofs] == texts
    assert len({proof["envelope_id"] for proof in proofs}) == 3
    assert all(is_valid(proof["envelope"]) for proof in proofs)
    usage = answer.usage
    assert usage.completion_tokens > 8 and usage.total_tokens == usage.prompt_tokens + usage.completion_tokens
    assert [choice.message.content for choice in client.chat.completions.create(**asked).choices] == texts


def a_bias_rules_tokens_out():
    ask = lambda **more: client.completions.create(prompt="The function returns", **SHORT, **more)
    free = ask().choices[0].text
    banned = ask(logit_bias={str(token): -100 for token in range(1000)}).choices[0].text
    assert banned != free


def what_agents_send_is_served():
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


def a_beginning_is_continued():
    question = [{"role": "user", "content": "What does it return?"}]
    begun = [*question, {"role": "assistant", "content": "The function returns"}]
    answer = client.chat.completions.create(messages=begun, **SHORT)
    assert signs(answer, begun)
    alone = client.chat.completions.create(messages=question, **SHORT)
    assert answer.choices[0].message.content != alone.choices[0].message.content


def models_are_listed_and_found():
    models = list(client.models.list())
    assert models[0].id == "auto" and len(models) == 3
    assert models[2].model_extra["bizra"]["capabilities"] == ["embedding"]
    model = client.models.retrieve(models[1].id)
    assert model.model_extra["bizra"]["tier"] == "Edge"
    named = client.chat.completions.create(messages=QUESTION, **{**SHORT, "model": model.id})
    assert named.model == model.id
    assert raised(openai.NotFoundError, lambda: client.models.retrieve("gpt")).code == "model_not_found"


def what_is_refused_is_raised_by_its_class():
    ask = client.chat.completions.create
    found = raised(openai.NotFoundError, lambda: ask(model="gpt", messages=QUESTION))
    assert (found.code, found.param, found.type) == ("model_not_found", "model", "invalid_request_error")
    assert "gpt" in found.message and found.request_id
    tool = {"type": "function", "function": {"name": "a", "parameters": {}}}
    for more, param in [
        ({"tools": [tool]}, "tools"),
        ({"n": 9}, "n"),
        ({"temperature": 3}, "temperature"),
        ({"response_format": {"type": "json_schema", "json_schema": {"schema": 1}}}, "response_format"),
        ({"top_logprobs": 2}, "top_logprobs"),
        ({"extra_body": {"guided_choice": ["a", "b"]}}, "guided_choice"),
        ({"extra_body": {"ignore_eos": True}}, "ignore_eos"),
        ({"messages": [{"role": "tool", "content": "a", "tool_call_id": None}]}, "messages[0].tool_call_id"),
    ]:
        body = {"model": "auto", "messages": QUESTION, **more}
        found = raised(openai.BadRequestError, lambda: ask(**body))
        assert found.param == param, found


def a_form_and_a_demanded_call_are_held():
    point = {"type": "object", "properties": {"x": {"type": "boolean"}}, "required": ["x"]}
    point["additionalProperties"] = False
    whole = {**SHORT, "max_tokens": 32}
    ask = lambda **more: client.chat.completions.create(messages=QUESTION, **whole, **more)
    form = {"type": "json_schema", "json_schema": {"name": "point", "schema": point}}
    answer = ask(response_format=form)
    assert type(json.loads(answer.choices[0].message.content)["x"]) is bool, answer
    tool = {"type": "function", "function": {"name": "move", "parameters": point}}
    answer = ask(tools=[tool], tool_choice="required")
    (call,) = answer.choices[0].message.tool_calls
    assert call.function.name == "move" and answer.choices[0].finish_reason == "tool_calls"
    assert type(json.loads(call.function.arguments)["x"]) is bool, call
    assert is_valid(answer.model_extra["bizra"]["envelope"])
    whole["max_tokens"] = answer.usage.completion_tokens - 3
    assert ask(tools=[tool], tool_choice="required").choices[0].finish_reason == "length"


def texts_get_their_vectors():
    texts = ["ask before you act", "asking before acting", "quarterly revenue"]
    # By default the package asks for base64 and reads it.
    answer = client.embeddings.create(model="auto", input=texts)
    assert answer.object == "list" and answer.model == "encoder"
    assert [one.index for one in answer.data] == [0, 1, 2]
    vectors = [list(one.embedding) for one in answer.data]
    assert all(len(vector) == 32 for vector in vectors)
    assert all(abs(sum(x * x for x in vector) - 1) < 1e-5 for vector in vectors)
    dot = lambda a, b: sum(x * y for x, y in zip(a, b))
    assert answer.usage.total_tokens == answer.usage.prompt_tokens > 0
    assert not answer.model_extra["bizra"].get("tokens_estimated")

    plain = client.embeddings.create(
        model=answer.model, input=texts[0], encoding_format="float", dimensions=32, user="ann"
    )
    assert dot(plain.data[0].embedding, vectors[0]) > 0.99999

    def refused(**more):
        body = {"model": "auto", "input": "a", **more}
        found = raised(openai.BadRequestError, lambda: client.embeddings.create(**body))
        return found.param, found.code

    assert refused(dimensions=256) == ("dimensions", "unsupported_value")
    assert refused(input=[1, 2]) == ("input", "INVALID_FIELD")
    assert refused(input=[[1, 2]]) == ("input", "INVALID_FIELD")
    assert refused(input=["a", ""]) == ("input[1]", "EMPTY_INPUT")
    assert refused(input=[]) == ("input", "INVALID_FIELD")
    assert refused(input=["a"] * 2049) == ("input", "INVALID_FIELD")
    assert refused(input="a " * 100, extra_body={"truncate": False}) == ("input", "context_length_exceeded")
    embed = lambda: client.embeddings.create(model="text-embedding-3-small", input="a")
    assert raised(openai.NotFoundError, embed).code == "model_not_found"
    talk = lambda: client.chat.completions.create(model="encoder", messages=QUESTION)
    assert raised(openai.BadRequestError, talk).code == "MODEL_UNABLE"


def the_token_is_the_key_where_one_is_needed():
    def asked(key):
        other = openai.OpenAI(base_url=CLOSED, api_key=key, max_retries=0, timeout=60)
        return other.chat.completions.create(messages=QUESTION, **SHORT)

    found = raised(openai.AuthenticationError, lambda: asked("sk-none"))
    assert (found.status_code, found.code) == (401, "invalid_api_key")
    assert asked(TOKEN).choices[0].message.content is not None


def in_flight():
    """Generations that the node is working on, as its metrics say."""
    url = OPEN.removesuffix("/v1") + "/api/v1/metrics"
    with urllib.request.urlopen(url, timeout=60) as answer:
        for line in answer.read().decode().splitlines():
            if line.startswith("bizra_http_requests_in_flight "):
                return int(line.split()[1]) - 1
    raise AssertionError("no such metric")


def a_stream_that_is_closed_stops_the_work():
    long = {**SHORT, "max_tokens": 450}
    stream = client.chat.completions.create(messages=QUESTION, stream=True, **long)
    next(iter(stream))
    stream.close()
    began = time.monotonic()
    while in_flight() > 0:
        assert time.monotonic() - began < 10
        time.sleep(0.01)
    # The place in the model is free again, too: otherwise this would wait for hundreds of tokens.
    client.chat.completions.create(messages=QUESTION, **SHORT)


async def many_at_once_are_all_answered():
    async with openai.AsyncOpenAI(
        base_url=OPEN, api_key="sk-none", max_retries=0, timeout=120
    ) as other:
        ask = lambda n: other.chat.completions.create(messages=QUESTION, **{**SHORT, "seed": n})
        answers = await asyncio.gather(*(ask(n) for n in range(32)))
        ids = {answer.model_extra["bizra"]["envelope_id"] for answer in answers}
        assert len(ids) == 32
        stream = await other.chat.completions.create(messages=QUESTION, stream=True, **SHORT)
        chunks = [chunk async for chunk in stream]
        assert chunks[-1].model_extra["bizra"]["envelope"]["id"].startswith("pci_")


for check in [
    a_whole_answer_brings_its_proof,
    a_conversation_is_proved_with_its_history,
    a_stream_says_the_same_as_the_whole,
    a_text_is_continued,
    the_same_tokens_are_as_likely_in_an_answer_and_in_a_prompt,
    a_chat_tells_how_likely_its_tokens_were,
    several_answers_each_have_their_proof,
    a_bias_rules_tokens_out,
    what_agents_send_is_served,
    a_beginning_is_continued,
    models_are_listed_and_found,
    what_is_refused_is_raised_by_its_class,
    a_form_and_a_demanded_call_are_held,
    texts_get_their_vectors,
    the_token_is_the_key_where_one_is_needed,
    a_stream_that_is_closed_stops_the_work,
]:
    check()
    print(check.__name__, flush=True)
asyncio.run(many_at_once_are_all_answered())
print(many_at_once_are_all_answered.__name__)
