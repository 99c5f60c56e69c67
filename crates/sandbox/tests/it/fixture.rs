//! A first turn, and a host that echoes its arguments.

use std::time::Duration;

use bizra_agents::agent::Event;
use bizra_agents::permit::Grant;
use bizra_agents::turn::{Completion, Effects, Host, HostAnswer, Turn};

pub(crate) fn turn(grant: Grant, input: &str) -> Turn {
    let (before, event) = (Effects::default(), Event::Start(input.to_owned()));
    Turn { before, grant, event, now_ms: 0, timeout: Duration::from_secs(600) }
}

pub(crate) struct Echo;

impl Host for Echo {
    fn generate(&self, text: String, tokens: u64) -> HostAnswer<'_, Completion> {
        Box::pin(
            async move { Ok(Completion { text, tokens: tokens + 1, proof: Default::default() }) },
        )
    }
    fn learn(&self, _: String) -> HostAnswer<'_, ()> {
        Box::pin(std::future::pending())
    }
    fn recall(&self, query: String) -> HostAnswer<'_, Vec<String>> {
        Box::pin(async { Ok(vec![query]) })
    }
    fn meet(&self) -> HostAnswer<'_, Vec<(String, String)>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    fn fetch(&self, url: url::Url) -> HostAnswer<'_, String> {
        Box::pin(async { Ok(url.into()) })
    }
    fn paths(&self, folder: String) -> HostAnswer<'_, Vec<String>> {
        self.recall(folder)
    }
    fn read(&self, _: String, path: String) -> HostAnswer<'_, String> {
        Box::pin(async { Ok(path) })
    }
}
