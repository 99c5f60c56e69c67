"""Counts words, for people and as a tool for models. wit/agent.wit lists all that an agent can do."""

import json

import wit_world
from wit_world.imports import storage, types


class WitWorld(wit_world.WitWorld):
    def handle(self, event: types.Event) -> types.Next:
        match event:
            case types.Event_Message(letter):
                text = letter.text
            case types.Event_Call(call):
                text = json.loads(call.arguments)["text"]
            case _:
                return types.Next_Wait()
        words = len(text.split())
        # Each turn has fresh memory; only the storage stays.
        total = words + int(storage.get("total") or 0)
        storage.set("total", str(total))
        storage.log(f"counted {words}")
        return types.Next_Reply(f"{words} words, {total} so far")
