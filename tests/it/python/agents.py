"""Runs a tool-calling loop with each client SDK: executes the model's tool call and sends the result back.

Takes the URL of a node whose model calls `add` with 2 and 3 and then reports the result.
"""

import sys

import anthropic
import ollama
import openai
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider

URL = sys.argv[1]
QUESTION = "How much is two and three?"
SCHEMA = {
    "type": "object",
    "properties": {"a": {"type": "integer"}, "b": {"type": "integer"}},
    "required": ["a", "b"],
}
FUNCTION = {"name": "add", "description": "Adds two numbers.", "parameters": SCHEMA}
EXPECTED = "The tool says 5."


def add(a: int, b: int) -> int:
    """Adds two numbers."""
    return a + b


def pydantic_ai_calls_a_tool_through_both_openai_apis():
    provider = OpenAIProvider(base_url=f"{URL}/v1", api_key="none")
    for model in OpenAIChatModel, OpenAIResponsesModel:
        agent = Agent(model("auto", provider=provider), tools=[add])
        result = agent.run_sync(QUESTION)
        assert result.output == EXPECTED, result
        # The response id that the agent stores ends in the envelope id's 32 hex digits.
        assert len(result.response.provider_response_id.rpartition("-")[2].rpartition("_")[2]) == 32


def openai_chat_streams_a_tool_call():
    client = openai.OpenAI(base_url=f"{URL}/v1", api_key="none", max_retries=0)
    messages = [{"role": "user", "content": QUESTION}]
    tools = [{"type": "function", "function": FUNCTION}]
    with client.chat.completions.stream(model="auto", messages=messages, tools=tools) as stream:
        for _ in stream:
            pass
        choice = stream.get_final_completion().choices[0]
    assert choice.finish_reason == "tool_calls" and choice.message.content == "I add."
    (call,) = choice.message.tool_calls
    result = {"role": "tool", "tool_call_id": call.id, "content": "5"}
    messages += [choice.message.model_dump(exclude_none=True, exclude={"parsed"}), result]
    answer = client.chat.completions.create(model="auto", messages=messages, tools=tools)
    assert answer.choices[0].message.content == EXPECTED


def openai_responses_streams_a_tool_call():
    client = openai.OpenAI(base_url=f"{URL}/v1", api_key="none", max_retries=0)
    items = [{"role": "user", "content": QUESTION}]
    tools = [{"type": "function", **FUNCTION}]
    with client.responses.stream(model="auto", input=items, tools=tools) as stream:
        event_types = [event.type for event in stream]
        response = stream.get_final_response()
    assert event_types[0] == "response.created" and event_types[-1] == "response.completed", event_types
    message, call = response.output
    assert message.content[0].text == "I add." and call.name == "add"
    result = {"type": "function_call_output", "call_id": call.call_id, "output": "5"}
    items += [item.model_dump(exclude_none=True) for item in response.output] + [result]
    assert client.responses.create(model="auto", input=items, tools=tools).output_text == EXPECTED
    count = client.responses.input_tokens.count
    assert count(input=items, tools=tools).input_tokens > count(input="Hi").input_tokens > 0


def anthropic_streams_a_tool_call():
    client = anthropic.Anthropic(base_url=URL, api_key="none", max_retries=0)
    messages = [{"role": "user", "content": QUESTION}]
    tools = [{"name": "add", "description": "Adds two numbers.", "input_schema": SCHEMA}]
    params = {"model": "auto", "max_tokens": 99, "tools": tools}
    with client.messages.stream(messages=messages, **params) as stream:
        message = stream.get_final_message()
    assert message.stop_reason == "tool_use" and message.id.startswith("msg_"), message
    text, call = message.content
    assert (text.text, call.name, call.input) == ("I add.", "add", {"a": 2, "b": 3})
    result = {"type": "tool_result", "tool_use_id": call.id, "content": "5"}
    blocks = [block.model_dump(include={"type", "text", "id", "name", "input"}) for block in message.content]
    messages += [{"role": "assistant", "content": blocks}, {"role": "user", "content": [result]}]
    answer = client.messages.create(messages=messages, **params)
    assert (answer.content[0].text, answer.stop_reason) == (EXPECTED, "end_turn")
    assert client.messages.count_tokens(model="auto", messages=messages, tools=tools).input_tokens > 20


def ollama_calls_a_tool():
    client = ollama.Client(host=URL)
    messages = [{"role": "user", "content": QUESTION}]
    chunks = list(client.chat(model="auto", messages=messages, tools=[add], stream=True))
    assert "".join(chunk.message.content for chunk in chunks) == "I add."
    (call,) = chunks[-1].message.tool_calls
    result = add(**call.function.arguments)
    messages += [chunks[-1].message, {"role": "tool", "tool_name": "add", "content": str(result)}]
    assert client.chat(model="auto", messages=messages, tools=[add]).message.content == EXPECTED


if __name__ == "__main__":
    for check in [
        pydantic_ai_calls_a_tool_through_both_openai_apis,
        openai_chat_streams_a_tool_call,
        openai_responses_streams_a_tool_call,
        anthropic_streams_a_tool_call,
        ollama_calls_a_tool,
    ]:
        check()
        print(check.__name__, flush=True)
