//! The fields in which members send a [`Task`] to each other. They are older than that type, and stay as they are so that
//! members can be upgraded one at a time.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Task;
use crate::inference::conversation::{ChatMessage, ChatMessageRef, InferenceRequestKind, Role};
use crate::inference::image::Image;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct WireTask {
    kind: InferenceRequestKind,
    system: Option<String>,
    history: Vec<ChatMessage>,
    prompt: String,
    prompt_role: Role,
    call_id: Option<String>,
    images: Vec<Image>,
    #[serde(skip_serializing_if = "Option::is_none")]
    suffix: Option<String>,
}

pub(in crate::inference) fn serialize<S: Serializer>(
    task: &Task,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let last = task.chat_messages().last();
    let wire = WireTask {
        kind: task.kind(),
        system: task.system().map(str::to_owned),
        history: task.history().to_vec(),
        prompt: task.recorded_prompt().into_owned(),
        prompt_role: task.prompt_role(),
        call_id: last.and_then(ChatMessage::tool_call_id).map(str::to_owned),
        images: last.map(|it| it.images().to_vec()).unwrap_or_default(),
        suffix: task.suffix().map(str::to_owned),
    };
    wire.serialize(serializer)
}

pub(in crate::inference) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Task, D::Error> {
    let wire = WireTask::deserialize(deserializer)?;
    let last = ChatMessageRef {
        call_id: wire.call_id.as_deref(),
        images: &wire.images,
        ..ChatMessageRef::new(wire.prompt_role, &wire.prompt)
    };
    let system = wire.system.map(ChatMessage::system);
    let messages = system.into_iter().chain(wire.history).chain([last.into()]).collect();
    Task::from_record(wire.kind, messages, wire.suffix).map_err(D::Error::custom)
}
