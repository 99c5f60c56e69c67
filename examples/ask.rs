//! Embeds a node in an application: starts it, answers one prompt, and stops it.
//!
//! ```sh
//! cargo run --example ask -- "The function returns" > envelope.json
//! cargo run --example verify < envelope.json
//! ```

use std::error::Error;
use std::io::{Write, stderr, stdout};
use std::net::Ipv4Addr;
use std::time::Duration;

use bizra_omega::config::Config;
use bizra_omega::domain::inference::request::{RawInferenceRequest, RequestLimits};
use bizra_omega::domain::inference::task::Task;
use bizra_omega::messages::addr::Deadline;
use bizra_omega::node;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let prompt = std::env::args().nth(1).ok_or("usage: ask PROMPT")?;
    let request = RawInferenceRequest {
        task: Task::from_prompt(prompt),
        max_tokens: Some(32),
        ..RawInferenceRequest::default()
    };
    let request = Box::new(request.validate(&RequestLimits::default())?);

    // The node stores its keys and data here. Only one node at a time can use a data directory.
    let mut config = Config::default();
    config.node.data_dir = std::env::temp_dir().join("bizra-example");
    let node = node::start_in_process(config).await?;

    let deadline = Deadline::after(Duration::from_secs(60));
    let client = std::net::IpAddr::from(Ipv4Addr::LOCALHOST).into();
    let inference = &node.handles().inference;
    let answer =
        inference.generate(deadline, "example".to_owned(), client, request, None, None).await??;
    writeln!(stderr(), "{}", answer.generated.text)?;
    writeln!(stdout(), "{}", answer.envelope.json)?;
    node.shutdown().await;
    Ok(())
}
