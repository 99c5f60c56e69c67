//! Tools that a model may call, the calls that it makes, and the form that its answer must have.

use bizra_proof::digest::{Digest, domain_separated_digest};
use bizra_proof::json::canonical;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::inference::InferenceRequest;
use crate::inference::schema::{SCHEMA_PARTS_MAX, is_too_large};

/// Put before hashed tools, so that they have the hash of nothing else.
const TOOLS_DOMAIN: &[u8] = b"inference-tools-v1:";

/// The same for a form.
const FORMAT_DOMAIN: &[u8] = b"inference-format-v1:";

/// The canonical form. Numbers that have none, such as the largest 64-bit integer, are in it as text.
fn hashed(value: Value) -> Vec<u8> {
    fn spell(value: &mut Value) {
        match value {
            Value::Number(number) if canonical(&Value::Number(number.clone())).is_err() => {
                *value = number.to_string().into();
            }
            Value::Array(values) => values.iter_mut().for_each(spell),
            Value::Object(fields) => fields.values_mut().for_each(spell),
            _ => {}
        }
    }
    canonical(&value).unwrap_or_else(|_| {
        let mut spelled = value;
        spell(&mut spelled);
        // Too deep for a canonical form: then as it came.
        canonical(&spelled).unwrap_or_else(|_| spelled.to_string().into_bytes())
    })
}

/// A tool that a model may ask its caller to run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Tool {
    /// What it is called by.
    pub name: String,
    /// What it does, for the model.
    pub description: Option<String>,
    /// The JSON schema of its arguments, an object.
    pub parameters: Value,
}

/// Whether a model has to call a tool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToolChoice {
    /// The model decides.
    #[default]
    Auto,
    /// It calls at least one.
    Required,
    /// It calls the one of this name.
    Named(String),
}

/// The tools of a request, of which there is at least one, and how they may be called.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ToolUse {
    /// What there is.
    pub tools: Vec<Tool>,
    /// Whether one has to be called.
    pub must_call: bool,
    /// Whether one answer may call several; `None` leaves it to the model.
    pub is_parallel: Option<bool>,
}

/// A tool that a model wants its caller to run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToolCall {
    /// What the result names it by.
    pub id: String,
    /// The tool.
    pub name: String,
    /// Its arguments as the model wrote them, which should be a JSON object.
    pub arguments: String,
}

impl ToolCall {
    /// For proofs and hashes.
    pub fn to_json(&self) -> Value {
        json!({ "id": self.id, "name": self.name, "arguments": self.arguments })
    }

    /// Whether its arguments are an object, as they should be.
    pub fn is_whole(&self) -> bool {
        serde_json::from_str::<Map<String, Value>>(&self.arguments).is_ok()
    }

    /// The arguments as an object; as the text in `arguments` if the model wrote something else.
    pub fn arguments_object(&self) -> Value {
        match serde_json::from_str(&self.arguments) {
            Ok(Value::Object(object)) => Value::Object(object),
            _ if self.arguments.trim().is_empty() => json!({}),
            _ => json!({ "arguments": self.arguments }),
        }
    }
}

impl ToolUse {
    /// Every text in it, for judges and for counting.
    pub fn text(&self) -> String {
        let texts = self.tools.iter().map(|tool| {
            let description = tool.description.as_deref().unwrap_or_default();
            format!("{}\n{description}\n{}", tool.name, tool.parameters)
        });
        texts.collect::<Vec<_>>().join("\n\n")
    }

    /// What names it in a proof.
    pub fn digest(&self) -> Digest {
        let tool = |tool: &Tool| {
            json!({
                "name": tool.name, "description": tool.description, "parameters": tool.parameters,
            })
        };
        let all = json!({
            "tools": self.tools.iter().map(tool).collect::<Vec<_>>(),
            "must_call": self.must_call,
            "parallel": self.is_parallel,
        });
        domain_separated_digest(&[TOOLS_DOMAIN, &hashed(all)].concat())
    }
}

impl ToolUse {
    /// The schema of an answer that is nothing but a call, for engines that hold a model to a schema:
    /// `{"name":"add","arguments":{"a":1}}`.
    pub fn call_schema(&self) -> Value {
        let call = |(index, tool): (usize, &Tool)| {
            json!({
                "type": "object",
                "properties": {
                    "name": { "const": tool.name },
                    "arguments": { "$ref": format!("#/$defs/{index}") },
                },
                "required": ["name", "arguments"],
                "additionalProperties": false,
            })
        };
        let calls: Vec<Value> = self.tools.iter().enumerate().map(call).collect();
        let parameters = self.tools.iter().enumerate().map(|(index, tool)| {
            let mut parameters = tool.parameters.clone();
            move_references(&mut parameters, &format!("#/$defs/{index}"));
            (index.to_string(), parameters)
        });
        json!({ "anyOf": calls, "$defs": parameters.collect::<Map<_, _>>() })
    }

    /// Tells a model that has to call one of them, whatever its template knows.
    pub fn instructions(&self) -> String {
        let tool = |tool: &Tool| {
            let description = tool.description.as_deref().unwrap_or_default();
            format!("- {}: {description}\n  arguments: {}", tool.name, tool.parameters)
        };
        let tools: Vec<String> = self.tools.iter().map(tool).collect();
        format!(
            "Answer by calling one of these functions, as JSON with its name and arguments:\n{}",
            tools.join("\n")
        )
    }
}

impl InferenceRequest {
    /// The same request if it demands a call: its tools are told as instructions, and the answer's form is that of
    /// a call ([`ToolCall::read`]). `None` if the model may answer as it likes.
    pub fn as_forced_call(&self) -> Option<Self> {
        let tools = self.tools.as_ref().filter(|tools| tools.must_call)?;
        let told = self.system.iter().cloned().chain([tools.instructions()]);
        Some(Self {
            system: Some(told.collect::<Vec<_>>().join("\n\n")),
            format: Some(Box::new(AnswerFormat::JsonSchema(tools.call_schema()))),
            tools: None,
            ..self.clone()
        })
    }
}

impl ToolCall {
    /// Reads an answer that keeps to [`ToolUse::call_schema`]. If it was cut off, the arguments are as far as they came;
    /// `None` if there are none yet.
    pub fn read(answer: &str) -> Option<Self> {
        let (mut call, cut): (Value, _) = match serde_json::from_str(answer) {
            Ok(call) => (call, None),
            Err(_) => {
                let (before, after) = answer.split_once("\"arguments\"")?;
                let begun = format!("{}}}", before.trim_end().strip_suffix(',')?);
                let arguments = after.trim_start().strip_prefix(':')?.trim_start();
                (serde_json::from_str(&begun).ok()?, Some(arguments.to_owned()))
            }
        };
        let (id, name) = (String::new(), call["name"].as_str()?.to_owned());
        let arguments = cut.unwrap_or_else(|| call["arguments"].take().to_string());
        Some(Self { id, name, arguments })
    }
}

/// References within a schema are paths from the document's root, which `place` no longer is.
pub fn move_references(schema: &mut Value, place: &str) {
    match schema {
        Value::Object(fields) => {
            for (key, value) in fields {
                match value.as_str().and_then(|it| it.strip_prefix('#')).filter(|_| key == "$ref") {
                    Some(path) => *value = format!("{place}{path}").into(),
                    None => move_references(value, place),
                }
            }
        }
        Value::Array(values) => values.iter_mut().for_each(|it| move_references(it, place)),
        _ => {}
    }
}

/// The form that an answer must have.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AnswerFormat {
    /// A JSON object.
    JsonObject,
    /// JSON that keeps to this schema.
    JsonSchema(Value),
    /// A text of this grammar, in llama.cpp's notation (GBNF).
    Grammar(String),
}

impl AnswerFormat {
    /// Why nothing can be held to it, if that is so: the schema is none, or refers to another document.
    pub fn fault(&self) -> Option<String> {
        match self {
            Self::JsonObject | Self::Grammar(_) => None,
            Self::JsonSchema(schema) if is_too_large(schema) => {
                Some(format!("with its references it has more than {SCHEMA_PARTS_MAX} parts"))
            }
            Self::JsonSchema(schema) => {
                jsonschema::validator_for(schema).err().map(|error| error.to_string())
            }
        }
    }

    /// Holds a whole answer to it. Grammars are only enforced while it is written.
    ///
    /// # Errors
    /// Where the answer departs from it, without the answer's own words.
    pub fn check(&self, answer: &str) -> Result<(), String> {
        if matches!(self, Self::Grammar(_)) {
            return Ok(());
        }
        let answer: Value =
            serde_json::from_str(answer).map_err(|error| format!("it is not JSON: {error}"))?;
        match self {
            Self::JsonSchema(schema) => {
                let validator =
                    jsonschema::validator_for(schema).map_err(|error| error.to_string())?;
                let checked = validator.validate(&answer);
                checked.map_err(|error| format!("{} at ${}", error.masked(), error.instance_path()))
            }
            _ if !answer.is_object() => Err("it is no JSON object".to_owned()),
            _ => Ok(()),
        }
    }

    /// What names it in a proof.
    pub fn digest(&self) -> Digest {
        let format = match self {
            Self::JsonObject => json!({ "type": "json_object" }),
            Self::JsonSchema(schema) => json!({ "type": "json_schema", "schema": schema }),
            Self::Grammar(grammar) => json!({ "type": "grammar", "grammar": grammar }),
        };
        domain_separated_digest(&[FORMAT_DOMAIN, &hashed(format)].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_held_to_its_schema_and_its_words_are_not_repeated() {
        let schema = json!({
            "type": "object",
            "properties": { "city": { "type": "string", "maxLength": 5 } },
            "required": ["city"],
        });
        let format = AnswerFormat::JsonSchema(schema);
        assert_eq!(format.fault(), None);
        assert_eq!(format.check(r#"{"city":"Paris"}"#), Ok(()));
        for wrong in [r#"{"city":"Marseille"}"#, r#"{"town":"Marseille"}"#, r#"["Marseille"]"#] {
            let reason = format.check(wrong).unwrap_err();
            assert!(!reason.contains("Marseille"), "{reason}");
        }
        assert!(format.check(r#"{"city":"Par"#).unwrap_err().contains("not JSON"));
        assert!(AnswerFormat::JsonObject.check("[]").is_err());
        assert_eq!(AnswerFormat::JsonObject.check(" {}"), Ok(()));
    }

    #[test]
    fn a_schema_that_is_none_or_lies_elsewhere_has_a_fault() {
        for schema in [
            json!({ "type": "text" }),
            json!({ "$ref": "https://example.com/schema.json" }),
            json!({ "$ref": "#/$defs/missing" }),
            json!("object"),
        ] {
            assert!(AnswerFormat::JsonSchema(schema.clone()).fault().is_some(), "{schema}");
        }
    }

    #[test]
    fn a_forced_call_keeps_to_the_schema_of_its_tool_wherever_that_refers_to() {
        let nested = json!({
            "type": "object",
            "properties": { "at": { "$ref": "#/$defs/Point" } },
            "required": ["at"],
            "$defs": { "Point": { "type": "array", "items": { "type": "integer" } } },
        });
        let tool =
            |name: &str, parameters| Tool { name: name.into(), description: None, parameters };
        let tools = vec![tool("none", json!({ "type": "object" })), tool("draw", nested)];
        let tools = ToolUse { tools, must_call: true, is_parallel: None };
        let format = AnswerFormat::JsonSchema(tools.call_schema());
        let call = r#"{"name":"draw","arguments":{"at":[1,2]}}"#;
        assert_eq!(format.check(call), Ok(()));
        assert_eq!(ToolCall::read(call).unwrap().arguments, r#"{"at":[1,2]}"#);
        let cut = ToolCall::read(&call[..34]).unwrap();
        assert_eq!((&*cut.name, &*cut.arguments), ("draw", r#"{"at":["#));
        for wrong in [
            r#"{"name":"draw","arguments":{"at":["x"]}}"#,
            r#"{"name":"draw","arguments":{}}"#,
            r#"{"name":"paint","arguments":{}}"#,
        ] {
            assert!(format.check(wrong).is_err(), "{wrong}");
        }
        assert_eq!(ToolCall::read(&call[..20]), None);
    }

    #[test]
    fn arguments_are_an_object_whatever_the_model_wrote() {
        let call = |arguments: &str| ToolCall {
            id: "1".into(),
            name: "f".into(),
            arguments: arguments.into(),
        };
        assert_eq!(call(r#"{"a":1}"#).arguments_object(), json!({ "a": 1 }));
        assert_eq!(call(" ").arguments_object(), json!({}));
        assert_eq!(call("1").arguments_object(), json!({ "arguments": "1" }));
    }
}
