"""Tests client SDKs against a node with a real model: chat, streaming, structured output and forced tool calls.

Takes the URL of the node.
"""

import sys
import warnings
from enum import Enum
from typing import Optional

import anthropic
import ollama
import openai
from pydantic import BaseModel, Field
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider

# The SDK deprecates the legacy completions API, but other servers still rely on it.
warnings.filterwarnings("ignore", "deprecated", DeprecationWarning)

URL = sys.argv[1]
MESSAGES = [{"role": "user", "content": "Paris is the capital of France and has 2 million people."}]


class Colour(Enum):
    RED = "red"
    BLUE = "blue"


class Place(BaseModel):
    name: str = Field(max_length=20)
    is_capital: bool


class Country(BaseModel):
    """Has a schema that refers to others within itself."""

    capital: Place
    colours: list[Colour] = Field(max_length=2)
    millions: int = Field(ge=0, le=99)
    motto: Optional[str] = Field(None, max_length=10)


def openai_text_and_structured_output():
    client = openai.OpenAI(base_url=f"{URL}/v1", api_key="none", max_retries=0)
    text = client.responses.create(model="auto", input="Say hi.", max_output_tokens=8)
    assert text.output_text and text.usage.output_tokens <= 8
    for output_type in Place, Country:
        chat = client.chat.completions.parse(messages=MESSAGES, model="auto", response_format=output_type)
        assert isinstance(chat.choices[0].message.parsed, output_type)
        response = client.responses.parse(input=MESSAGES, model="auto", text_format=output_type)
        assert isinstance(response.output_parsed, output_type)
    grammar = {"grammar": 'root ::= "yes" | "no"'}
    chat = client.chat.completions.create(messages=MESSAGES, model="auto", extra_body=grammar)
    assert chat.choices[0].message.content in ("yes", "no")
    assert chat.usage.prompt_tokens_details.cached_tokens >= 0


def openai_completion_and_prompt_logprobs():
    client = openai.OpenAI(base_url=f"{URL}/v1", api_key="none", max_retries=0)
    params = {"model": "auto", "temperature": 0}
    chat = client.chat.completions.create(messages=MESSAGES, max_tokens=4, logprobs=True, top_logprobs=2, **params)
    tokens = chat.choices[0].logprobs.content
    assert "".join(token.token for token in tokens) == chat.choices[0].message.content
    assert all(len(token.top_logprobs) == 2 for token in tokens)
    # Completion logprobs come from llama.cpp and prompt logprobs from the built-in engine. They must roughly agree.
    prompt = "The capital of France is"
    generated = client.completions.create(prompt=prompt, max_tokens=1, logprobs=1, **params).choices[0]
    echo = {"prompt": prompt + generated.text, "max_tokens": 0, "echo": True, "logprobs": 1}
    echoed = client.completions.create(**echo, **params).choices[0].logprobs
    assert echoed.tokens[-1] == generated.text
    assert abs(echoed.token_logprobs[-1] - generated.logprobs.token_logprobs[0]) < 0.5, (echoed, generated)


def pydantic_ai_structured_output_by_forced_tool_call():
    provider = OpenAIProvider(base_url=f"{URL}/v1", api_key="none")
    for model in OpenAIChatModel, OpenAIResponsesModel:
        agent = Agent(model("auto", provider=provider), output_type=Country)
        assert isinstance(agent.run_sync(MESSAGES[0]["content"]).output, Country)


def anthropic_text_and_forced_tool_call():
    client = anthropic.Anthropic(base_url=URL, api_key="none", max_retries=0)
    with client.messages.stream(model="auto", max_tokens=8, messages=MESSAGES) as stream:
        events = list(stream)
        start, message = events[0].message, stream.get_final_message()
        assert message.content[0].text and message.model == start.model != "auto"
        assert start.usage.input_tokens > 20
    count = [{"role": "user", "content": "Count from one to five."}]
    stopped = client.messages.create(
        model="auto",
        max_tokens=40,
        messages=count,
        stop_sequences=["3", "three"],
        extra_body={"temperature": 0},
    )
    assert stopped.stop_reason == "stop_sequence" and stopped.stop_sequence in ("3", "three")
    tool = {"name": "note", "input_schema": Country.model_json_schema()}
    choice = {"type": "tool", "name": "note"}
    answer = client.messages.create(
        model="auto", max_tokens=400, messages=MESSAGES, tools=[tool], tool_choice=choice
    )
    Country.model_validate(answer.content[0].input)


def ollama_text_and_structured_output():
    client = ollama.Client(host=URL)
    names = [model.model for model in client.list().models]
    assert "completion" in client.show(names[0]).capabilities
    text = client.generate(model=names[0], prompt="Say hi.", options={"num_predict": 8})
    assert text.response and text.eval_count <= 8
    structured = client.chat(model=names[0], messages=MESSAGES, format=Place.model_json_schema())
    Place.model_validate_json(structured.message.content)


if __name__ == "__main__":
    for check in [
        openai_text_and_structured_output,
        openai_completion_and_prompt_logprobs,
        pydantic_ai_structured_output_by_forced_tool_call,
        anthropic_text_and_forced_tool_call,
        ollama_text_and_structured_output,
    ]:
        check()
        print(check.__name__, flush=True)
