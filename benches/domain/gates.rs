//! Benchmarks a chain of three gates on 48 bytes of JSON with caller-supplied scores.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use bizra_gates::constitution::Constitution;
use bizra_gates::gate::{ContentType, GateContext, GateInput, run};
use bizra_gates::profile::GateProfile;
use bizra_gates::score::Score;
use bizra_omega::messages::addr::{Addr, Deadline};
use bizra_omega::messages::gate_chain::GateChainMsg;
use bizra_proof::json::validate;
use bytes::Bytes;
use tokio::runtime::Runtime;

use super::{BATCH_SIZE, BATCHED, BenchVariant, DIRECT, Operation};

pub(super) const CHAIN: &str = "gate chain";

const CONTENT: &[u8; 48] = br#"{"text":"a claim about water","lang":"en","n":1}"#;

fn input(content_type: ContentType) -> GateInput {
    GateInput {
        content_type,
        snr_claim: Score::try_from(0.9).ok(),
        ihsan_claim: Score::try_from(0.97).ok(),
        ..GateInput::from_plain_text(Bytes::from_static(CONTENT))
    }
}

async fn check(gate_chain: Addr<GateChainMsg>, inputs: Arc<Vec<GateInput>>) {
    let make_message = |reply| {
        let inputs = inputs.to_vec();
        GateChainMsg::Check { profile: GateProfile::Check, inputs, reply }
    };
    let receipts = gate_chain.call(Deadline::after(Duration::from_secs(30)), make_message).await;
    assert!(receipts.is_ok_and(|it| it.receipts.iter().all(|receipt| receipt.passed())));
}

pub(super) fn operation(runtime: &'static Runtime, gate_chain: &Addr<GateChainMsg>) -> Operation {
    let constitution = Arc::new(Constitution::default());
    let rules = Arc::clone(&constitution);
    let (ihsan, snr) = (rules.ihsan_threshold(), rules.snr_threshold());
    let gate_input = input(ContentType::Json);
    let baseline = move || {
        let gate_input = black_box(&gate_input);
        validate(&gate_input.content).is_ok()
            && gate_input.ihsan_claim.is_some_and(|score| score >= ihsan)
            && gate_input.snr_claim.is_some_and(|score| score >= snr)
    };
    let gate_input = input(ContentType::Json);
    let context = GateContext::default();
    let run_gates = move |gate_input: &GateInput| {
        run(&constitution, GateProfile::Check, black_box(gate_input).clone(), &context)
    };
    let text = input(ContentType::Text);
    let (check_text, check_json) = (run_gates.clone(), run_gates);
    let check_text = move || check_text(&text);
    let call_directly = move || check_json(&gate_input);
    let actor_variant = |name, (callers, items): (u64, usize)| {
        let (gate_chain, inputs) =
            (gate_chain.clone(), Arc::new(vec![input(ContentType::Json); items]));
        let call = move || check(gate_chain.clone(), Arc::clone(&inputs));
        BenchVariant::concurrent(name, runtime, (callers, items as u64), call)
    };
    Operation {
        name: CHAIN,
        variants: vec![
            BenchVariant::direct("a JSON check and two comparisons", baseline),
            BenchVariant::direct(DIRECT, call_directly.clone()),
            BenchVariant::direct("domain, over text", check_text),
            actor_variant("actor, one by one", (1, 1)),
            actor_variant(BATCHED, (1, BATCH_SIZE)),
            BenchVariant::two_threads("domain, two threads", call_directly),
            actor_variant("actor, batches of 64, two callers", (2, BATCH_SIZE)),
        ],
    }
}
