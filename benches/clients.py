"""Runs the quick starts of common Python clients against a node with llama.cpp, and prints what works.

Each client is installed from PyPI into target/bench/clients/NAME and kept there, 2 GB in all. Answers are checked for
structure, not content. A cell shows `yes`, `no` with the reason, `-` if the client lacks the feature, or `refused` if the
client cannot force a tool call and the model was not trained to make one. Exits with 1 if any cell is `no`.
"""

import os
import re
import subprocess
import sys
import tempfile
import venv
from pathlib import Path

from harness import CHAT_MODEL, CHECKOUT, Node, engine_settings, model_file, option_parser, peer, print_header, print_row

CELLS = ("chat", "stream", "tools", "schema", "logprobs", "embeddings")
TIMEOUT_SECONDS = 300  # per cell: smolagents sends a prompt of 2,300 tokens
ENVIRONMENTS = CHECKOUT / "target/bench/clients"
CANNOT_FORCE = "this client cannot force a tool call"

# Preamble of every script. `City` has only enumerated values, since a small model may never end a free-form string.
COMMON = """
import asyncio, json, os, subprocess, sys
from typing import Literal
from pydantic import BaseModel
V1 = os.environ["OPENAI_BASE_URL"]
PROMPT = "What is the capital of France?"
MESSAGES = [{"role": "user", "content": PROMPT}]
class City(BaseModel):
    name: Literal["Paris", "Rome"]
    large: bool
def look_up(name: Literal["Paris", "Rome"]) -> str:
    '''Looks up a city.
    Args:
        name: The city's name.'''
    return "A large city."
"""

# Packages and scripts of each client. The lines before the first `#: CELL` are prepended to each of its scripts.
CLIENTS = {
    "openai": ("openai==3.72.0", """
import openai
client = openai.OpenAI()
params = {"model": "auto", "messages": MESSAGES, "max_tokens": 100}
#: chat
assert client.responses.create(model="auto", input=PROMPT, max_output_tokens=16).output_text
assert client.chat.completions.create(**params).choices[0].message.content
#: stream
events = list(client.responses.create(model="auto", input=PROMPT, max_output_tokens=16, stream=True))
assert events[-1].type in ("response.completed", "response.incomplete")
chunks = client.chat.completions.create(**params, stream=True)
assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks)
#: tools
answer = client.chat.completions.parse(**params, tools=[openai.pydantic_function_tool(City)], tool_choice="required")
assert isinstance(answer.choices[0].message.tool_calls[0].function.parsed_arguments, City)
#: schema
assert isinstance(client.responses.parse(model="auto", input=PROMPT, text_format=City).output_parsed, City)
assert isinstance(client.chat.completions.parse(**params, response_format=City).choices[0].message.parsed, City)
#: logprobs
assert client.chat.completions.create(**params, logprobs=True, top_logprobs=2).choices[0].logprobs.content
#: embeddings
assert client.embeddings.create(model="auto", input=PROMPT).data[0].embedding
"""),
    "anthropic": ("anthropic==2.23.0", """
import anthropic
client = anthropic.Anthropic()
params = {"model": "auto", "messages": MESSAGES, "max_tokens": 100}
#: chat
assert client.messages.create(**params).content[0].text
#: stream
with client.messages.stream(**params) as stream:
    assert "".join(stream.text_stream)
    assert stream.get_final_message().usage.output_tokens
#: tools
tool = {"name": "look_up", "description": "Looks up a city.", "input_schema": City.model_json_schema()}
City(**client.messages.create(**params, tools=[tool], tool_choice={"type": "any"}).content[-1].input)
#: schema
assert isinstance(client.messages.parse(**params, output_format=City).parsed_output, City)
"""),
    "ollama": ("ollama==0.6.5", """
import ollama
params = {"model": "auto", "messages": MESSAGES, "options": {"num_predict": 100}}
#: chat
assert ollama.chat(**params).message.content
#: stream
assert "".join(part.message.content for part in ollama.chat(**params, stream=True))
#: tools
message = ollama.chat(**params, tools=[look_up]).message  # this client cannot force a tool call
assert message.content or message.tool_calls
#: schema
City.model_validate_json(ollama.chat(**params, format=City.model_json_schema()).message.content)
#: logprobs
assert ollama.chat(**params, logprobs=True, top_logprobs=2).logprobs
#: embeddings
assert ollama.embed(model="auto", input=PROMPT).embeddings[0]
"""),
    "pydantic-ai": ("pydantic-ai-slim[openai]==2.82.0", """
from pydantic_ai import Agent, Embedder
limits = {"max_tokens": 100}
#: chat
for model in "openai:auto", "openai-chat:auto":
    assert Agent(model, instructions="Be concise.", model_settings=limits).run_sync(PROMPT).output
#: stream
async def main():
    async with Agent("openai:auto", model_settings=limits).run_stream(PROMPT) as run:
        assert [text async for text in run.stream_text()]
asyncio.run(main())
#: tools
def settings(run):
    return {"max_tokens": 100, "tool_choice": "required" if run.run_step < 2 else "none"}
run = Agent("openai:auto", tools=[look_up], model_settings=settings).run_sync(PROMPT)
assert run.output and run.usage.tool_calls
#: schema
agent = Agent("openai:auto", output_type=City, model_settings={"max_tokens": 300})
assert isinstance(agent.run_sync(PROMPT).output, City)
#: embeddings
assert len(Embedder("openai:auto").embed_query_sync(PROMPT).embeddings[0])
"""),
    "langchain": ("langchain-openai==1.8.11", """
from langchain_openai import ChatOpenAI, OpenAIEmbeddings
model = ChatOpenAI(model="auto", max_tokens=100)
#: chat
assert model.invoke(PROMPT).text
#: stream
assert "".join(chunk.text for chunk in model.stream(PROMPT))
#: tools
City(**model.bind_tools([City], tool_choice="any").invoke(PROMPT).tool_calls[0]["args"])
#: schema
assert isinstance(model.with_structured_output(City).invoke(PROMPT), City)
#: logprobs
assert model.bind(logprobs=True).invoke(PROMPT).response_metadata["logprobs"]["content"]
#: embeddings
# By default LangChain downloads OpenAI's tokenizer and sends token ids instead of text.
assert OpenAIEmbeddings(model="auto", check_embedding_ctx_length=False).embed_query(PROMPT)
"""),
    "openai-agents": ("openai-agents==0.28.0", """
from agents import Agent, ModelSettings, Runner, function_tool
# Enough tokens to finish: this client treats a truncated answer as an error.
params = {"name": "Assistant", "model": "auto", "model_settings": ModelSettings(max_tokens=300, temperature=0)}
#: chat
assert Runner.run_sync(Agent(**params, instructions="You are a helpful assistant"), PROMPT).final_output
#: stream
async def main():
    run = Runner.run_streamed(Agent(**params), PROMPT)
    assert [event async for event in run.stream_events() if event.type == "raw_response_event"]
    assert run.final_output
asyncio.run(main())
#: tools
params["model_settings"].tool_choice = "required"
agent = Agent(**params, tools=[function_tool(look_up)], tool_use_behavior="stop_on_first_tool")
assert Runner.run_sync(agent, PROMPT).final_output == "A large city."
#: schema
assert isinstance(Runner.run_sync(Agent(**params, output_type=City), PROMPT).final_output, City)
"""),
    "instructor": ("instructor==1.18.0", """
import instructor
params = {"response_model": City, "messages": MESSAGES, "max_tokens": 300}
client = instructor.from_provider("openai/auto")
#: stream
assert list(client.chat.completions.create_partial(**params))[-1].name
#: tools
assert isinstance(client.chat.completions.create(**params), City)  # structured output uses tool calls by default
#: schema
client = instructor.from_provider("openai/auto", mode=instructor.Mode.JSON_SCHEMA)
assert isinstance(client.chat.completions.create(**params), City)
"""),
    "dspy": ("dspy[numpy,openai]==3.5.1", """
import dspy
class Model(dspy.LM):  # DSPy otherwise looks these capabilities up by model name
    supports_response_schema = supports_function_calling = True
model = Model("openai/auto", api_base=V1, api_key="any", max_tokens=300, temperature=0)
dspy.configure(lm=model, adapter=dspy.JSONAdapter(use_native_function_calling=True))
#: chat
assert dspy.Predict("question -> answer")(question=PROMPT).answer
#: stream
async def main():
    predict = dspy.streamify(dspy.Predict("question -> answer"))
    assert [part async for part in predict(question=PROMPT)][-1].answer
asyncio.run(main())
#: tools
assert dspy.ReAct("question -> answer", tools=[look_up], max_iters=1)(question=PROMPT).answer
#: schema
class CityQuestion(dspy.Signature):
    question: str = dspy.InputField()
    city: City = dspy.OutputField()
assert isinstance(dspy.Predict(CityQuestion)(question=PROMPT).city, City)
#: embeddings
assert len(dspy.Embedder("openai/auto", api_base=V1, api_key="any")(PROMPT))
"""),
    "litellm": ("litellm==1.114.1", """
import litellm
params = {"model": "openai/auto", "messages": MESSAGES, "max_tokens": 100}
#: chat
assert litellm.completion(**params).choices[0].message.content
#: stream
assert "".join(chunk.choices[0].delta.content or "" for chunk in litellm.completion(**params, stream=True))
#: tools
tool = {"type": "function", "function": {"name": "look_up", "parameters": City.model_json_schema()}}
answer = litellm.completion(**params, tools=[tool], tool_choice="required")
City.model_validate_json(answer.choices[0].message.tool_calls[0].function.arguments)
#: schema
City.model_validate_json(litellm.completion(**params, response_format=City).choices[0].message.content)
#: logprobs
assert litellm.completion(**params, logprobs=True, top_logprobs=2).choices[0].logprobs.content
#: embeddings
assert litellm.embedding(model="openai/auto", input=[PROMPT]).data[0]["embedding"]
"""),
    "llm": ("llm==0.36", """
def llm(*options):
    command = [sys.executable, "-m", "llm", "openai", "endpoint", V1, PROMPT, "-m", "auto", "-o", "max_tokens", "100"]
    return subprocess.run([*command, *options], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()
#: chat
assert llm("--no-stream")
#: stream
assert llm()
#: tools
assert llm("--functions", "def look_up(city: str) -> str: return city")  # this client cannot force a tool call
#: schema
City.model_validate_json(llm("--schema", json.dumps(City.model_json_schema())))
"""),
    "haystack": ("haystack-ai==3.4.1 openai==3.74.1", """
from haystack.components.embedders import OpenAITextEmbedder
from haystack.components.generators.chat import OpenAIChatGenerator
from haystack.dataclasses import ChatMessage
from haystack.tools import tool
def reply(settings={}, **options):
    model = OpenAIChatGenerator(model="auto", generation_kwargs={"max_tokens": 100, **settings}, **options)
    return model.run([ChatMessage.from_user(PROMPT)])["replies"][0]
#: chat
assert reply().text
#: stream
parts = []
assert reply(streaming_callback=parts.append).text and parts
#: tools
assert reply({"tool_choice": "required"}, tools=[tool(look_up)]).tool_calls
#: schema
City.model_validate_json(reply({"response_format": City}).text)
#: embeddings
assert OpenAITextEmbedder(model="auto").run(PROMPT)["embedding"]
"""),
    "smolagents": ("smolagents[openai]==1.26.0", """
from smolagents import CodeAgent, OpenAIModel, ToolCallingAgent, tool
model = OpenAIModel(model_id="auto", max_tokens=64)
#: chat
assert CodeAgent(tools=[], model=model, max_steps=1).run(PROMPT)
#: stream
assert CodeAgent(tools=[], model=model, max_steps=1, stream_outputs=True).run(PROMPT)
#: tools
agent = ToolCallingAgent(tools=[tool(look_up)], model=model, max_steps=1)
agent.run(PROMPT)
assert agent.memory.steps[1].tool_calls
"""),
    "strands-agents": ("strands-agents[openai]==1.70.0", """
from strands import Agent, tool
from strands.models.openai import OpenAIModel
model = OpenAIModel(model_id="auto", params={"max_tokens": 300, "temperature": 0})
#: chat
assert str(Agent(model=model)(PROMPT))
#: stream
async def main():
    assert [event async for event in Agent(model=model).stream_async(PROMPT) if "data" in event]
asyncio.run(main())
#: tools
assert str(Agent(model=model, tools=[tool(look_up)])(PROMPT))  # this client cannot force a tool call
#: schema
assert isinstance(Agent(model=model)(PROMPT, structured_output_model=City).structured_output, City)
"""),
    "agno": ("agno==3.1.10 openai==3.72.0", """
from agno.agent import Agent
from agno.knowledge.embedder.openai import OpenAIEmbedder
from agno.models.openai import OpenAIChat
from agno.tools import tool
model = OpenAIChat(id="auto", max_tokens=100)
#: chat
assert Agent(model=model, markdown=True).run(PROMPT).content
#: stream
assert "".join(event.content or "" for event in Agent(model=model).run(PROMPT, stream=True))
#: tools
look_up = tool(stop_after_tool_call=True)(look_up)  # otherwise it forces tool calls forever
assert Agent(model=model, tools=[look_up], tool_choice="required").run(PROMPT).tools
#: schema
assert isinstance(Agent(model=model, output_schema=City).run(PROMPT).content, City)
#: embeddings
assert OpenAIEmbedder(id="auto").get_embedding(PROMPT)
"""),
    "lm-eval": ("lm-eval[api]==0.4.13 transformers==5.27.1", """
del os.environ["HTTPS_PROXY"]  # lm-eval downloads the model's tokenizer from huggingface.co
TASK = '''
task: capitals
dataset_path: json
dataset_kwargs: {data_files: {test: capitals.jsonl}}
test_split: test
doc_to_text: "The capital of {{country}} is"
'''
CHOICE = '''
output_type: multiple_choice
doc_to_choice: [" Paris", " Rome", " Madrid"]
doc_to_target: label
metric_list: [{metric: acc}]
'''
TEXT = '''
output_type: generate_until
generation_kwargs: {max_gen_toks: 8, until: ["."]}
doc_to_target: "{{[' Paris', ' Rome', ' Madrid'][label]}}"
metric_list: [{metric: exact_match}]
'''
def evaluate(kind):
    with open("capitals.yaml", "w") as file:
        file.write(TASK + kind)
    with open("capitals.jsonl", "w") as file:
        for label, country in enumerate(["France", "Italy", "Spain"]):
            file.write(json.dumps({"country": country, "label": label}) + "\\n")
    model = "model=auto,tokenizer_backend=remote,base_url="
    command = [sys.executable, "-m", "lm_eval", "--model", "local-completions", "--include_path", ".", "--tasks",
               "capitals", "--model_args", model + V1 + "/completions", "--output_path", "results.json"]
    subprocess.run(command, check=True)
    import glob
    (results,) = glob.glob("**/results*.json", recursive=True)
    with open(results) as file:
        return json.load(file)["results"]["capitals"]
#: chat
assert "exact_match,none" in evaluate(TEXT)
#: logprobs
assert evaluate(CHOICE)["acc,none"] == 1
"""),
}


def environment(node: str, home: str) -> dict[str, str]:
    """Returns a client's whole environment: the node's URL, telemetry opt-outs, and a dead proxy for other hosts."""
    return {
        "PATH": os.environ["PATH"],
        "HOME": home,
        "OPENAI_BASE_URL": node + "/v1",
        "OPENAI_API_KEY": "any",
        "ANTHROPIC_BASE_URL": node,
        "ANTHROPIC_API_KEY": "any",
        "OLLAMA_HOST": node,
        "AGNO_TELEMETRY": "false",
        "HAYSTACK_TELEMETRY_ENABLED": "false",
        "LITELLM_LOCAL_MODEL_COST_MAP": "true",
        "OPENAI_AGENTS_DISABLE_TRACING": "1",
        "HTTPS_PROXY": "http://127.0.0.1:9",  # nothing listens there
        "NO_PROXY": "127.0.0.1",
    }


def install(name: str, packages: str) -> Path:
    """Installs the client into its own virtual environment, and returns that interpreter."""
    python = ENVIRONMENTS / name / "bin" / "python"
    if not python.exists():
        venv.create(ENVIRONMENTS / name, with_pip=True)
    subprocess.run([python, "-m", "pip", "install", "--quiet", *packages.split()], check=True)
    return python


def check(python: Path, script: str, node: str) -> str:
    """Runs a script, and returns its table cell."""
    with tempfile.TemporaryDirectory() as home:
        file = Path(home, "quick_start.py")
        file.write_text(script)
        options = {"env": environment(node, home), "cwd": home, "capture_output": True, "text": True}
        try:
            result = subprocess.run([python, file], timeout=TIMEOUT_SECONDS, **options)
        except subprocess.TimeoutExpired:
            return f"no: timed out after {TIMEOUT_SECONDS} s"
    if result.returncode == 0:
        return "yes"
    if CANNOT_FORCE in script and "choose a model trained for tool calling" in result.stderr:
        return "refused"
    print(result.stderr, file=sys.stderr)
    errors = re.findall(r"^[\w.]*(?:Error|Exception)\b.*", result.stderr, re.MULTILINE)
    return "no: " + [f"exit code {result.returncode}", *errors][-1].replace("|", "/")[:100]


parser = option_parser(model=CHAT_MODEL, embedder="all-minilm")
parser.add_argument("--only", nargs="+", choices=CLIENTS, default=list(CLIENTS), metavar="CLIENT")
options = parser.parse_args()
node = Node(engine_settings(model_file(options.model), peer("llama-server")))
node.cli("models", "import", model_file(options.embedder), "--name", "embedder")
node.start()
print_header("client", *CELLS)
failed = False
for name in options.only:
    packages, text = CLIENTS[name]
    python = install(name, packages)
    preamble, *parts = text.split("#: ")
    scripts = dict(part.split("\n", 1) for part in parts)
    row = [check(python, COMMON + preamble + scripts[cell], node.url) if cell in scripts else "-" for cell in CELLS]
    failed |= any(cell.startswith("no") for cell in row)
    print_row(packages.split()[0].replace("==", " "), *row)
sys.exit(failed)
