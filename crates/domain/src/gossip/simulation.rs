//! Simulation of membership gossip cost by federation size, with real rosters and messages in simulated time.
//!
//! `cargo test -p bizra-domain simulation -- --nocapture` prints the figures of `docs/benchmarks.md`.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use bizra_proof::identity::{NodeKey, SignaturePurpose};
use serde_json::json;

use super::roster::{MemberRole, Roster, RosterEntry, SignedPeerRecord};
use super::wire::{MembershipRequest, MembershipResponse, PeerReportedState, SharedModel};

const SIMULATED_SECONDS: usize = 10;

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
    let mut record = SignedPeerRecord {
        public_key: key.public_key().to_hex(),
        peer_id: bs58::encode(peer_id).into_string(),
        name: format!("machine-{number}"),
        addresses: vec!["/ip4/192.168.1.20/tcp/7946".to_owned()],
        version,
        signature: String::new(),
        transport_signature: String::new(),
    };
    record.signature =
        key.sign(SignaturePurpose::Member, &record.signing_bytes().unwrap()).signature.to_hex();
    record.transport_signature.clone_from(&record.signature);
    record
}

/// One version of the federation's member list (roster) in the simulation, with the sizes of its gossip messages.
struct RosterVersion {
    roster: Roster,
    digest: String,
    request_bytes: usize,
    /// Sizes in bytes of a gossip response: if the requester has the same member list, and if it has a different one.
    response_bytes: [usize; 2],
}

impl RosterVersion {
    fn new(roster: Roster) -> Self {
        let model = SharedModel {
            name: "SmolLM2-135M-Instruct".to_owned(),
            parameters: Some(134_515_008),
            quantization: Some("Q4_1".to_owned()),
            context_length: Some(8192),
            is_loaded: true,
            request_kinds: vec!["chat".to_owned()],
            supports_tools: false,
        };
        let response_size = |members: Option<Vec<RosterEntry>>| {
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
        let request = MembershipRequest::Sync { digest: digest.clone() };
        let request_bytes = serde_json::to_vec(&request).unwrap().len();
        let response_bytes = [response_size(None), response_size(Some(roster.entries()))];
        Self { roster, digest, request_bytes, response_bytes }
    }
}

/// Steady-state traffic per member and second, and the cost of propagating an update.
#[derive(Debug)]
struct GossipTrafficStats {
    messages: f64,
    bytes: f64,
    /// Cost of spreading one member's new address: seconds until all members know it, and extra bytes per member.
    propagation: (usize, f64),
}

/// Simulates gossip in which each member syncs every second with up to `fanout` random peers, and returns its cost.
fn simulate_gossip(members: usize, fanout: usize, random: &mut Random) -> GossipTrafficStats {
    let entry = |number: usize| {
        let record = fake_peer_record(number, 1);
        let signer_id = record.peer_id.clone();
        (
            signer_id.clone(),
            RosterEntry {
                record,
                is_member: true,
                version: 1,
                signer_id,
                role: Some(MemberRole::Member),
                signature: None,
            },
        )
    };
    let entries: HashMap<String, RosterEntry> = (0..members).map(entry).collect();
    let roster: Roster = serde_json::from_value(json!(entries)).unwrap();
    // A merge reads only the first entries, so change one of those.
    let first = roster.entries()[0].record.name["machine-".len()..].parse().unwrap();
    let mut updated = roster.clone();
    assert_eq!(updated.update_peer_record(fake_peer_record(first, 2)), Ok(true));
    let versions = [RosterVersion::new(roster), RosterVersion::new(updated)];
    // Merging does not depend on the member, so each result is computed once.
    let merged = [0, 1].map(|own: usize| {
        [0, 1].map(|other: usize| {
            let mut roster = versions[own].roster.clone();
            roster.merge(versions[other].roster.entries(), "");
            versions.iter().position(|it| it.digest == roster.digest()).unwrap()
        })
    });
    let mut version_of = vec![0; members];
    version_of[0] = 1;
    let (mut bytes, mut messages, mut converged_at) = ([0; SIMULATED_SECONDS], 0, None);
    for (second, bytes) in bytes.iter_mut().enumerate() {
        if converged_at.is_none() && version_of.iter().all(|it| *it == 1) {
            converged_at = Some(second);
        }
        for node in 0..members {
            for peer_index in 0..fanout.min(members - 1) {
                let distance =
                    if fanout < members - 1 { random.next_below(members - 1) } else { peer_index };
                let peer = (node + 1 + distance) % members;
                let differs = usize::from(version_of[node] != version_of[peer]);
                *bytes += versions[version_of[node]].request_bytes
                    + versions[version_of[peer]].response_bytes[differs];
                messages += 2;
                if differs == 1 {
                    version_of[node] = merged[version_of[node]][version_of[peer]];
                }
            }
        }
    }
    // Each message counts twice: once sent, once received.
    let per_member = |sum: usize| 2.0 * sum as f64 / members as f64;
    let (seconds, steady_state_bytes) = (converged_at.unwrap(), bytes[SIMULATED_SECONDS - 1]);
    let extra = bytes.iter().sum::<usize>() - steady_state_bytes * SIMULATED_SECONDS;
    GossipTrafficStats {
        messages: per_member(messages) / SIMULATED_SECONDS as f64,
        bytes: per_member(steady_state_bytes),
        propagation: (seconds, per_member(extra)),
    }
}

#[test]
#[expect(clippy::print_stdout, reason = "the test prints benchmark figures")]
fn gossip_traffic_is_four_messages_per_second_per_peer() {
    let seed = RandomState::new().hash_one(0) | 1;
    println!("seed {seed}\nmembers peers | messages/s bytes/s | seconds and bytes per update");
    let mut random = Random(seed);
    for members in [2, 4, 8, 16, 64, 250, 1000] {
        for fanout in [members - 1, 15] {
            let GossipTrafficStats { messages, bytes, propagation } =
                simulate_gossip(members, fanout, &mut random);
            println!(
                "{members:7} {fanout:5} | {messages:10.0} {bytes:7.0} | {} {:.0}",
                propagation.0, propagation.1
            );
            let peer_count = fanout.min(members - 1) as f64;
            assert!((messages - 4.0 * peer_count).abs() < 1e-6, "seed {seed}: {messages}");
            assert!((500.0..2000.0).contains(&(bytes / peer_count)), "seed {seed}: {bytes}");
            assert!(propagation.0 <= 5, "seed {seed}: {propagation:?}");
        }
    }
}
