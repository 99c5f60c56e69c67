"""Real coding agents read and edit files with secrets through an external backend."""

import base64
import json
import random
import re
import sys
import urllib.parse

from test_agents import HERE, Case, Claude, Codex, launch

sys.path.append(str(HERE.parent / "cloud"))
from secret_forms import OWN, UNSEEN, files, has_part_of

PASSWORD = "Xk9#mP2$vL5nQ8wz"
BEFORE, AFTER = "DB_PASSWORD=@placeholder", "PG_PASSWORD=@placeholder"


def tool_results(workspace):
    return [it["content"] for it in workspace.model.requests[-1]["messages"] if it["role"] == "tool"]


def decoded(text):
    """Returns `text`, followed by what is readable in it after removing escapes and base64."""
    runs = re.findall(r"^[A-Za-z0-9+/]{4,}=*$", text, re.MULTILINE)
    plain = b"".join(base64.b64decode(it + "===") for it in runs if len(it) % 4 != 1).decode("latin-1")
    return text + urllib.parse.unquote(text) + text.replace("\\", "") + plain


class ShortSecrets(Case):
    def read_private_files(self, agent_class):
        agent = agent_class(workspace := self.workspace(settings="external = true"))
        generated = files(OWN + UNSEEN, random.Random(agent.name))
        (workspace.repo / "private").mkdir()
        (workspace.repo / ".bizraprivate").write_text("private/\n")
        for _, name, text, _ in generated:
            (workspace.repo / "private" / name).write_text(text)
        # Not a private file itself, and without the lines that label a value.
        lines = [line for _, _, text, value in generated for line in text.splitlines(True) if value in line]
        (workspace.repo / "copy.txt").write_text("".join(lines))
        python = lambda call: agent.shell(f"{sys.executable} -c 'import json, urllib.parse; [print({call}(it)) for it in open(\"copy.txt\")]'")
        ways = [
            agent.view("copy.txt") if agent_class is Claude else agent.shell("cat -n copy.txt"),
            agent.shell("awk '{ print substr($0, int(length($0) / 2)) }' copy.txt"),
            agent.shell("git diff --no-index /dev/null copy.txt; true"),
            python("json.dumps"),
            python("urllib.parse.quote"),
            agent.shell("base64 copy.txt"),
            agent.shell("echo $DEPLOY_TOKEN"),
        ]
        output = launch(agent, [[it] for it in ways], DEPLOY_TOKEN=(token := "Vq7Zk2LmX9vB4tR8wq1N"))
        self.assertRegex(output, r"Kept from cloud models: \$DEPLOY_TOKEN, private/")
        for way, result in zip(ways, tool_results(workspace), strict=True):
            leaked = [it[0] for it in generated if has_part_of(decoded(result), it[3])]
            self.assertEqual(leaked, [], way)
            self.assertGreaterEqual(result.count("BZR_SECRET_"), 0 if "echo" in str(way) else 40, result)
        self.assertFalse(workspace.model_received(token))
        self.assert_clean(workspace)

    def edit(self, agent, ways):
        """Tries each way to rename a variable. It has a flag that says whether it works."""
        workspace = agent.workspace
        (workspace.repo / "app").mkdir()
        steps = []
        for index, (make_call, _) in enumerate(ways):
            (workspace.repo / f"app/{index}.env").write_text(f"DB_PASSWORD={PASSWORD}\n")
            steps += [agent.edit(f"app/{index}.env", "", "")[0], [make_call(f"app/{index}.env")]]
        launch(agent, steps)
        for index, ((_, works), result) in enumerate(zip(ways, tool_results(workspace)[1::2], strict=True)):
            content = (workspace.repo / f"app/{index}.env").read_text()
            self.assertEqual(content, f"{'PG' if works else 'DB'}_PASSWORD={PASSWORD}\n", (index, result))
            self.assertEqual("bizra_blocked_call" in result, not works, result)
        self.assertTrue(workspace.model_received("was not run, because it has the placeholder"))
        self.assertFalse(workspace.model_received(PASSWORD[-8:]))
        self.assert_clean(workspace)

    def shell_edits(self, agent):
        commands = [
            f"cat > FILE <<'EOF'\n{AFTER}\nEOF",
            f"echo '{AFTER}' | tee FILE",
            f"sed -i 's/.*/{AFTER}/' FILE",
            f"python3 -c \"open('FILE', 'w').write('{AFTER}')\"",
        ]
        return [(lambda name, command=it: agent.shell(command.replace("FILE", name)), False) for it in commands]

    def test_claude_code_reads_private_files(self):
        self.read_private_files(Claude)

    def test_codex_reads_private_files(self):
        self.read_private_files(Codex)

    def test_claude_code_edits_a_secret_or_is_told_why_not(self):
        agent = Claude(workspace := self.workspace(settings="external = true"))
        write = lambda content: lambda name: ("Write", {"file_path": str(workspace.repo / name), "content": content})
        ways = [(lambda name: agent.edit(name, BEFORE, AFTER)[1][0], True), (write(AFTER + "\n"), True)]
        self.edit(agent, [*ways, (write("PG_PASSWORD=BZR_SECRET_0123456789abcdef\n"), False), *self.shell_edits(agent)])

    def test_codex_edits_a_secret_or_is_told_why_not(self):
        agent = Codex(self.workspace(settings="external = true"))
        patch = lambda name: agent.edit(name, BEFORE, AFTER)[1][0][1]["cmd"]
        ways = [
            (lambda name: agent.shell(patch(name)), True),
            (lambda name: agent.shell("cd app && " + patch(name.removeprefix("app/"))), True),
            (lambda name: agent.shell(patch(name).replace("'END'", '"END"')), True),
            (lambda name: agent.shell(patch(name) + "\ncat " + name), False),
        ]
        self.edit(agent, ways + self.shell_edits(agent))

    def test_codex_copies_a_private_key(self):
        agent = Codex(workspace := self.workspace(settings="external = true"))
        armor = lambda word: f"-----{word} PRIVATE KEY-----"
        lines = [armor("BEGIN"), base64.b64encode(random.Random(1).randbytes(48)).decode(), armor("END")]
        (workspace.repo / "a.pem").write_text(key := "\n".join(lines) + "\n")
        patch = f"*** Begin Patch\n*** Add File: b.pem\n+{lines[0]}\n+@placeholder\n+{lines[2]}\n*** End Patch"
        launch(agent, [[agent.shell("cat a.pem")], [agent.shell(f"apply_patch <<'END'\n{patch}\nEND")]])
        self.assertEqual((workspace.repo / "b.pem").read_text(), key)

    def test_a_model_that_insists_ends_the_task_with_an_error(self):
        for agent_class in Claude, Codex:
            with self.subTest(agent_class.name):
                agent = agent_class(workspace := self.workspace(settings="external = true"))
                (workspace.repo / ".env").write_text(text := f"DB_PASSWORD={PASSWORD}\n")
                workspace.model.steps = [{"calls": [agent.shell(it)]} for it in ["cat .env", *[f"echo {AFTER} > .env"] * 9]]
                command = "bizra", "--data-dir", workspace.data, "launch", agent.name, "--model", "scripted", "--"
                self.assertIn("placeholder of a hidden secret", workspace.run(*command, *agent.arguments(False), exit_code=1))
                self.assertEqual((workspace.repo / ".env").read_text(), text)
                self.assertGreaterEqual(len(workspace.model.steps), 4, json.dumps(workspace.failed_requests()))
