"""Real coding agents against a node. `Short` is part of `cargo xtask test`; `cargo xtask test-long coding_agents` runs all."""

import itertools
import json
import pathlib
import shutil
import sys
import unittest

from harness import MODEL, OUTAGE, Workspace, png

HERE = pathlib.Path(__file__).resolve().parent
IDLE_SECONDS = 5


class Claude:
    name = "claude"

    def __init__(self, workspace):
        self.workspace = workspace

    def shell(self, command):
        return "Bash", {"command": command}

    def view(self, name):
        return "Read", {"file_path": str(self.workspace.repo / name)}

    def edit(self, name, old, new):
        return [[self.view(name)], [("Edit", {"file_path": str(self.workspace.repo / name), "old_string": old, "new_string": new})]]

    def arguments(self, resume):
        servers = {"mcpServers": {"words": {"command": sys.executable, "args": [str(HERE / "mcp_server.py")]}}}
        tools = "--allowedTools=Bash,Read,Edit,Write,mcp__words__lookup"
        return ["-p", "Go on.", tools, f"--mcp-config={json.dumps(servers)}", *["--continue"] * resume]


class Codex:
    name = "codex"

    def __init__(self, workspace):
        self.workspace = workspace

    def shell(self, command):
        return "exec_command", {"cmd": command}

    def view(self, name):
        return "view_image", {"path": str(self.workspace.repo / name)}

    def edit(self, name, old, new):
        patch = f"*** Begin Patch\n*** Update File: {name}\n@@\n-{old}\n+{new}\n*** End Patch"
        return [[self.shell(f"cat {name}")], [self.shell(f"apply_patch <<'END'\n{patch}\nEND")]]

    def arguments(self, resume):
        settings = [
            "analytics.enabled=false",
            'sandbox_mode="danger-full-access"',
            f"model_providers.bizra.stream_idle_timeout_ms={IDLE_SECONDS * 1000}",
            f"mcp_servers.words.command={json.dumps(sys.executable)}",
            f"mcp_servers.words.args={json.dumps([str(HERE / 'mcp_server.py')])}",
            "mcp_servers.words.required=true",
            'mcp_servers.words.default_tools_approval_mode="approve"',
        ]
        return [word for it in settings for word in ("-c", it)] + ["exec", *["resume", "--last"] * resume, "Go on."]


def launch(agent, steps, resume=False, options=("--model", MODEL), **variables):
    """Runs the agent until the model has taken all `steps`, each a list of tool calls or a dict for `Model`."""
    workspace = agent.workspace
    workspace.model.steps = [it if isinstance(it, dict) else {"calls": it} for it in steps] + [{"text": "Finished."}]
    command = ["bizra", "--data-dir", workspace.data, "launch", agent.name, *options, "--", *agent.arguments(resume)]
    output = workspace.run(*command, **variables)
    assert "Finished." in output and not workspace.model.steps, output[-3000:]
    return output


def filler(agent, turns, characters):
    """Turns with two parallel calls, each of which prints `characters` characters."""
    return [[agent.shell(f"seq {n}{half}00000 {n}999999 | head -c {characters}") for half in (0, 5)] for n in range(1, turns + 1)]


class Case(unittest.TestCase):
    def workspace(self, **options):
        workspace = Workspace(**options)
        self.addCleanup(workspace.close)
        return workspace

    def assert_clean(self, workspace):
        self.assertEqual(workspace.failed_requests(), [])
        self.assertEqual(workspace.cache_misses(), [])
        conversations = workspace.call("/api/v1/requests/conversations")["conversations"]
        self.assertEqual([it for it in conversations if it["repetition"]], [])


class Short(Case):
    def edit_with_a_key(self, agent_class):
        agent = agent_class(workspace := self.workspace())
        (workspace.repo / "a.txt").write_text("old\n")
        (workspace.repo / "shot.png").write_bytes(png(64))
        key = workspace.call("/api/v1/keys/ann", {})["secret"]
        launch(agent, [[agent.view("shot.png")], *agent.edit("a.txt", "old", "new")], BIZRA_TOKEN=key)
        self.assertEqual((workspace.repo / "a.txt").read_text(), "new\n")
        self.assertTrue(workspace.model_received("cannot read images") and workspace.model_received("Thought 1."))
        self.assertEqual([(it["account"], it["requests"]) for it in workspace.call("/api/v1/usage")["usage"]], [("key:ann", 4)])
        self.assertEqual([it["turns"] for it in workspace.call("/api/v1/requests/conversations")["conversations"]], [4])
        self.assert_clean(workspace)

    def test_claude_code(self):
        self.edit_with_a_key(Claude)

    def test_codex(self):
        self.edit_with_a_key(Codex)

    def test_a_task_finishes_on_another_api_when_its_model_fails(self):
        cloud = '[[inference.anthropic]]\nname = "cloud"\nurl = "http://127.0.0.1:@port"\nexternal = true\n'
        settings = f'{cloud}[inference.aliases]\ncoder = ["{MODEL}", "cloud/big"]\n'
        for agent_class, failure in itertools.product([Claude, Codex], [[], [{"text": "I will now ", "breaks_off": True}]]):
            with self.subTest(agent=agent_class.name, failure=failure):
                agent = agent_class(workspace := self.workspace(settings=settings))
                (workspace.repo / "a.txt").write_text("old\n")
                read, edit = agent.edit("a.txt", "old", "new")
                launch(agent, [read, *failure, OUTAGE, edit, [agent.shell("true")]], options=("--model", "coder"))
                self.assertEqual((workspace.repo / "a.txt").read_text(), "new\n")
                self.assertEqual(len(workspace.model.messages_requests), 3)

    def test_a_loop_is_stopped_within_ten_repeats_but_polling_is_not(self):
        for agent_class in Claude, Codex:
            with self.subTest(agent_class.name):
                agent = agent_class(workspace := self.workspace(settings='[requests]\non_loop = "stop"'))
                launch(agent, [[agent.shell("sleep 0.01; echo not yet")]] * 10)
                workspace.model.requests.clear()
                workspace.model.steps = [{"calls": [agent.shell("date +%T.%N; ls missing")]}] * 20
                command = "bizra", "--data-dir", workspace.data, "launch", agent.name, "--model", MODEL, "--", *agent.arguments(False)
                self.assertIn("in a loop", workspace.run(*command, exit_code=1))
                self.assertLessEqual(len(workspace.model.requests), 10)
                self.assertEqual([it["code"] for it in workspace.failed_requests()], ["STOPPED"])
                launch(agent, [[agent.shell("true")]], resume=True)

    def test_a_subagent_runs_on_the_small_model(self):
        agent = Claude(workspace := self.workspace(settings='models = ["scripted", "small"]'))
        task = "Agent", {"description": "Look", "prompt": "Look around.", "subagent_type": "general-purpose", "run_in_background": False}
        launch(agent, [[task], {"text": "Nothing here."}], options=("--model", MODEL, "--small-model", "small"))
        self.assertEqual([it["model"] for it in workspace.model.requests], [MODEL, "small", MODEL])


class Long(Case):
    def forty_turns(self, agent_class):
        agent = agent_class(workspace := self.workspace(has_vision=True))
        (workspace.repo / "a.txt").write_text("old\n")
        shutil.copy(HERE.parent / "fixtures/heron.pdf", workspace.repo)
        for name in "one.png", "two.png":
            (workspace.repo / name).write_bytes(png(360))
        # Codex has no tool for PDFs.
        pdf = agent.view("heron.pdf") if agent_class is Claude else agent.shell("grep -a Herons heron.pdf")
        slow = {"reasoning_seconds": IDLE_SECONDS + 2, "silent_seconds": IDLE_SECONDS + 2, "calls": [agent.shell("true")]}
        first = [[agent.view("one.png"), agent.view("two.png")], [pdf], [("mcp__words__lookup", {})], slow]
        timeout = {"CLAUDE_STREAM_IDLE_TIMEOUT_MS": str(IDLE_SECONDS * 1000)}
        launch(agent, first + filler(agent, 14, 8000), **timeout)
        launch(agent, filler(agent, 20, 8000) + agent.edit("a.txt", "old", "new"), resume=True, **timeout)
        self.assertEqual((workspace.repo / "a.txt").read_text(), "new\n")
        for text in "data:image/", "Herons wade", "the word is heron":
            self.assertTrue(workspace.model_received(text), text)
        self.assertIn(workspace.compactions(), (1, 2))
        self.assertEqual([it["turns"] for it in workspace.call("/api/v1/requests/conversations")["conversations"]], [len(workspace.model.requests)])
        self.assertGreater(workspace.model.tokens_max, 90_000, "the agent uses the model's context")
        self.assert_clean(workspace)

    def test_claude_code(self):
        self.forty_turns(Claude)

    def test_codex(self):
        self.forty_turns(Codex)

    def test_a_context_of_32k_tokens_is_enough(self):
        for agent_class in Claude, Codex:
            with self.subTest(agent_class.name):
                agent = agent_class(workspace := self.workspace(context=32_768))
                launch(agent, filler(agent, 20, 2500))
                self.assertGreater(workspace.compactions(), 0)
                self.assert_clean(workspace)

    def test_user_environment_variables_take_precedence(self):
        agent = Claude(workspace := self.workspace())
        launch(agent, [], CLAUDE_CODE_MAX_OUTPUT_TOKENS="1234")
        self.assertEqual(workspace.model.requests[0]["max_tokens"], 1234)

    def test_claude_code_with_only_the_address_changed(self):
        agent = Claude(workspace := self.workspace(settings=f'[inference.aliases]\n"claude-*" = "{MODEL}"'))
        search = [("ToolSearch", {"query": "select:mcp__words__lookup"})]
        workspace.model.steps = [{"calls": it} for it in (search, [("mcp__words__lookup", {})], [agent.shell("true")])] + [{"text": "Finished."}]
        workspace.run("claude", *agent.arguments(False), ANTHROPIC_BASE_URL=workspace.url, ANTHROPIC_AUTH_TOKEN="none", ENABLE_TOOL_SEARCH="true")
        self.assertTrue(workspace.model_received("Looks up a word.") and workspace.model_received("the word is heron"))
        # The tool that was found is added to the list once.
        self.assertEqual(workspace.cache_misses(), [1])
        self.assertEqual([it for it in workspace.failed_requests() if it["route"] != "none"], [])

    def test_aider(self):
        workspace = self.workspace()
        (workspace.repo / "a.txt").write_text("old\n")
        workspace.model.steps = [{"text": "a.txt\n```\nnew\n```\n"}]
        options = "--yes-always --no-auto-commits --no-check-update --no-analytics --no-show-model-warnings --edit-format=whole"
        workspace.run("aider", *options.split(), f"--model=openai/{MODEL}", "-m", "Go.", "a.txt", OPENAI_API_BASE=f"{workspace.url}/v1", OPENAI_API_KEY="none")
        self.assertEqual((workspace.repo / "a.txt").read_text(), "new\n")
        self.assert_clean(workspace)

    def test_ollama_cli(self):
        for mode, exit_code, expected in ("local", 1, "bizra models"), ("trust-loopback", 0, "deleted"):
            workspace = self.workspace(settings=f'[auth]\nmode = "{mode}"')
            ollama = lambda *args, **options: workspace.run("ollama", *args, OLLAMA_HOST=workspace.url, **options)
            workspace.run("bizra", "--data-dir", workspace.data, "models", "import", HERE.parents[1] / "models/bizra-demo.gguf", "--name", "story")
            workspace.model.steps = [{"text": "Finished.", "silent_seconds": 2}]
            self.assertIn("Finished.", ollama("run", MODEL, "Go."))
            self.assertRegex(ollama("list"), r"story .* \d[\d.]* [KM]B")
            ollama("run", "story", "")
            self.assertIn("story", ollama("ps"))
            ollama("stop", "story")
            self.assertIn(expected, ollama("rm", "story", exit_code=exit_code))
            self.assertIn(expected if exit_code else "no-such-model", ollama("pull", "no-such-model", exit_code=1))


if __name__ == "__main__":
    unittest.main()
