//! Simulation of membership gossip cost by federation size, with real rosters and messages in simulated time.
//!
//! `cargo test -p bizra-domain membership -- --nocapture` prints the figures of `docs/benchmarks.md`.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use bizra_proof::identity::{NodeKey, SignaturePurpose};
use serde_json::json;

use super::roster::{Roster, RosterEntry, SignedPeerRecord};
use super::wire::{MembershipRequest, MembershipResponse, PeerReportedState, SharedModel};

const SECONDS: usize = 10;

/// Seeded xorshift64* generator, for reproducible runs.
struct Random(u64);

impl Random {
    fn next_below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33) as usize % end
    }
}

fn fake_peer_record(number: usize, version: u64) -> SignedPeerRecord {
    let mut secret = [1; 32];
    secret[..8].copy_from_slice(&number.to_le_bytes());
    let key = NodeKey::from_secret(&secret);
    let peer_id = [&[0x00, 0x24, 0x08, 0x01, 0x12, 0x20][..], key.public_key().as_bytes()].concat();
    let mut card = SignedPeerRecord {
        public_key: key.public_key().to_hex(),
        peer_id: bs58::encode(peer_id).into_string(),
        name: format!("machine-{number}"),
        addresses: vec!["/ip4/192.168.1.20/tcp/7946".to_owned()],
        version,
        signature: String::new(),
        transport_signature: String::new(),
    };
    card.signature =
        key.sign(SignaturePurpose::Member, &card.signing_bytes().unwrap()).signature.to_hex();
    card.transport_signature.clone_from(&card.signature);
    card
}

/// One version of the federation's member list (roster) in the simulation, with the sizes of its gossip messages.
struct RosterVersion {
    roster: Roster,
    digest: String,
    question_bytes: usize,
    /// Sizes in bytes of a gossip response: if the requester has the same member list, and if it has a different one.
    answer_bytes: [usize; 2],
}

impl RosterVersion {
    fn new(roster: Roster) -> Self {
        let model = SharedModel {
            name: "SmolLM2-135M-Instruct".to_owned(),
            parameters: Some(134_515_008),
            quantization: Some("Q4_1".to_owned()),
            context_length: Some(8192),
            is_loaded: true,
            forms: vec!["chat".to_owned()],
            calls_tools: false,
        };
        let answer = |members: Option<Vec<RosterEntry>>| {
            let state = PeerReportedState {
                observed_address: Some("/ip4/203.0.113.7/udp/7946/quic-v1".to_owned()),
                members,
                agent_version: "bizra-omega/0.1.0".to_owned(),
                clock_ms: 1_800_000_000_000,
                models: vec![model.clone(); 3],
            };
            serde_json::to_vec(&MembershipResponse::State(state)).unwrap().len()
        };
        let digest = roster.digest();
        let question = MembershipRequest::Sync { digest: digest.clone() };
        let question_bytes = serde_json::to_vec(&question).unwrap().len();
        let answer_bytes = [answer(None), answer(Some(roster.entries()))];
        Self { roster, digest, question_bytes, answer_bytes }
    }
}

/// Steady-state traffic per member and second, and the cost of propagating an update.
#[derive(Debug)]
struct GossipTrafficStats {
    messages: f64,
    bytes: f64,
    /// Cost of spreading one member's new address: seconds until all members know it, and extra bytes per member.
    news: (usize, f64),
}

/// Simulates gossip in which each member syncs every second with up to `fanout` random peers, and returns its cost.
fn simulate_gossip(members: usize, fanout: usize, random: &mut Random) -> GossipTrafficStats {
    let entry = |number: usize| {
        let card = fake_peer_record(number, 1);
        let by = card.peer_id.clone();
        (
            by.clone(),
            RosterEntry { card, is_member: true, version: 1, by, role: None, signature: None },
        )
    };
    let entries: HashMap<String, RosterEntry> = (0..members).map(entry).collect();
    let roster: Roster = serde_json::from_value(json!(entries)).unwrap();
    // A merge reads only the first entries, so change one of those.
    let first = roster.entries()[0].card.name["machine-".len()..].parse().unwrap();
    let mut renewed = roster.clone();
    assert_eq!(renewed.update_peer_record(fake_peer_record(first, 2)), Ok(true));
    let known = [RosterVersion::new(roster), RosterVersion::new(renewed)];
    // Merging does not depend on the member, so each result is computed once.
    let merged = [0, 1].map(|own: usize| {
        [0, 1].map(|other: usize| {
            let mut roster = known[own].roster.clone();
            roster.merge(known[other].roster.entries(), "");
            known.iter().position(|it| it.digest == roster.digest()).unwrap()
        })
    });
    let mut has = vec![0; members];
    has[0] = 1;
    let (mut bytes, mut messages, mut news) = ([0; SECONDS], 0, None);
    for (second, bytes) in bytes.iter_mut().enumerate() {
        if news.is_none() && has.iter().all(|it| *it == 1) {
            news = Some(second);
        }
        for own in 0..members {
            for turn in 0..fanout.min(members - 1) {
                let distance =
                    if fanout < members - 1 { random.next_below(members - 1) } else { turn };
                let other = (own + 1 + distance) % members;
                let differs = usize::from(has[own] != has[other]);
                *bytes += known[has[own]].question_bytes + known[has[other]].answer_bytes[differs];
                messages += 2;
                if differs == 1 {
                    has[own] = merged[has[own]][has[other]];
                }
            }
        }
    }
    // Each message counts twice: once sent, once received.
    let each = |sum: usize| 2.0 * sum as f64 / members as f64;
    let (seconds, quiet) = (news.unwrap(), bytes[SECONDS - 1]);
    let extra = bytes.iter().sum::<usize>() - quiet * SECONDS;
    GossipTrafficStats {
        messages: each(messages) / SECONDS as f64,
        bytes: each(quiet),
        news: (seconds, each(extra)),
    }
}

#[test]
#[expect(clippy::print_stdout, reason = "its figures are what it is for")]
fn gossip_traffic_is_four_messages_per_second_per_peer() {
    let seed = RandomState::new().hash_one(0) | 1;
    println!("seed {seed}\nmembers asked | messages/s bytes/s | seconds and bytes for news");
    let mut random = Random(seed);
    for members in [2, 4, 8, 16, 64, 250, 1000] {
        for asked in [members - 1, 15] {
            let GossipTrafficStats { messages, bytes, news } =
                simulate_gossip(members, asked, &mut random);
            println!(
                "{members:7} {asked:5} | {messages:10.0} {bytes:7.0} | {} {:.0}",
                news.0, news.1
            );
            let others = asked.min(members - 1) as f64;
            assert!((messages - 4.0 * others).abs() < 1e-6, "seed {seed}: {messages}");
            assert!((500.0..2000.0).contains(&(bytes / others)), "seed {seed}: {bytes}");
            assert!(news.0 <= 5, "seed {seed}: {news:?}");
        }
    }
}
