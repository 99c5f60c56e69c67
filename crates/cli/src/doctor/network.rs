//! `bizra doctor --network`: diagnoses peer connectivity from the node's federation status.

use bizra_api::federation::FederationStatus;
use bizra_domain::gossip::{FederationMode, NearbyNode, Peer, PeerUnavailableReason};

use super::DoctorFinding;
use crate::show::format_cell;

/// Maximum clock skew between peers, in milliseconds. Envelopes from a node with a larger skew are rejected.
const CLOCK_SKEW_MS_MAX: u64 = bizra_proof::envelope::verify::FUTURE_MS_MAX.unsigned_abs();

/// Derives the network check results from the response of `GET /federation/status`.
pub(super) fn diagnose_federation_network(status: &FederationStatus) -> Vec<DoctorFinding> {
    if status.mode == FederationMode::Solo {
        let remedy = "bizra invite prints the command to run on the other machine".to_owned();
        return vec![DoctorFinding::warn("network", "this node is not in a federation", remedy)];
    }
    let listen_addrs = format_cell(&status.listen_addrs);
    let local_finding = if status.connected && !listen_addrs.is_empty() {
        DoctorFinding::ok("network", format!("this node listens on {listen_addrs}"))
    } else {
        let remedy = "check this machine's network connection and the node's log".to_owned();
        DoctorFinding::fail("network", "other machines cannot reach this node", remedy)
    };
    let peers = status.peer_list.iter().map(diagnose_peer);
    std::iter::once(local_finding).chain(report_lan_peers(&status.nearby)).chain(peers).collect()
}

/// Lists the peers discovered on the local network, or returns `None` if there are none.
fn report_lan_peers(nearby_nodes: &[NearbyNode]) -> Option<DoctorFinding> {
    let mut names: Vec<String> = nearby_nodes.iter().filter_map(|it| it.member.clone()).collect();
    let others = nearby_nodes.len() - names.len();
    if others > 0 {
        names.push(format!("{others} non-member peer(s)"));
    }
    let text = format!("in this local network: {}", names.join(", "));
    (!nearby_nodes.is_empty()).then(|| DoctorFinding::ok("nearby", text))
}

fn diagnose_peer(peer: &Peer) -> DoctorFinding {
    use PeerUnavailableReason::{NoAnswer, NoRoute, NothingListens, OtherNode};
    let (name, note) = (format_cell(&peer.name), format_cell(&peer.note));
    if peer.state != "alive" {
        let remedy = match peer.unavailable_reason {
            Some(NothingListens) => {
                "start a node there; if one is running at a new address, it will reconnect by itself"
            }
            Some(NoAnswer) => "open the peer's port for UDP and TCP in that machine's firewall",
            Some(NoRoute) => "connect both machines to the same network, or to the same VPN",
            Some(OtherNode) => {
                "that address belongs to another machine now; start the node on the right one"
            }
            _ => "run on that machine: bizra doctor --network",
        };
        return DoctorFinding::fail("member", format!("{name}: {note}"), remedy.to_owned());
    }
    let skew_ms = peer.clock_ahead_ms.unwrap_or_default();
    if skew_ms.unsigned_abs() > CLOCK_SKEW_MS_MAX {
        let text = format!("{name}: its clock differs by {} s", skew_ms / 1000);
        let remedy = "set both clocks, for example with: timedatectl set-ntp true".to_owned();
        return DoctorFinding::fail("member", text, remedy);
    }
    if peer.backend.is_none() && !note.is_empty() {
        let remedy =
            format!("if that machine is not to be trusted: bizra federation remove {name}");
        return DoctorFinding::fail("member", format!("{name}: {note}"), remedy);
    }
    if peer.is_relayed {
        let text =
            format!("{name}: connected through a relay, which is slower than a direct connection");
        let remedy = "hole punching failed; forward the port in one router and set gossip.advertise, or use a VPN";
        return DoctorFinding::warn("member", text, remedy.to_owned());
    }
    let local_version = concat!("bizra-omega/", env!("CARGO_PKG_VERSION"));
    let version = format_cell(&peer.agent_version);
    let text = format!("{name}: RTT {} ms, at {}", format_cell(&peer.rtt_ms), peer.address);
    if version == local_version {
        return DoctorFinding::ok("member", text);
    }
    let remedy = "run the same version on all machines".to_owned();
    DoctorFinding::warn(
        "member",
        format!("{text}; the peer runs {version}, but this machine runs {local_version}"),
        remedy,
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::doctor::Severity;

    #[test]
    fn each_cause_has_a_remedy() {
        let diagnose = |fields: Value| {
            let mut peer = json!({
                "name": "attic", "role": "member", "node_id": "", "address": "", "models": [], "blocked": false,
                "relayed": false, "last_seen": 0, "bad_answers": 0, "checked_answers": 0, "mismatched_answers": 0,
            });
            peer.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
            let finding = diagnose_peer(&serde_json::from_value(peer).unwrap());
            (finding.severity, finding.remedy.unwrap_or_default())
        };
        let version = concat!("bizra-omega/", env!("CARGO_PKG_VERSION"));
        let alive = json!({
            "state": "alive", "clock_ahead_ms": 3, "agent_version": version, "backend": "peer-1",
        });
        assert_eq!(diagnose(alive.clone()), (Severity::Ok, String::new()));
        let mut skewed = alive.clone();
        skewed["clock_ahead_ms"] = json!(-90_000);
        let mut relayed = alive.clone();
        relayed["relayed"] = json!(true);
        assert_eq!(diagnose(relayed).0, Severity::Warn);
        let mut outdated = alive;
        outdated["agent_version"] = json!("bizra-omega/0.0.1");
        assert_eq!(diagnose(outdated).0, Severity::Warn);
        let dead_peer = |reason: PeerUnavailableReason| json!({ "state": "dead", "unavailable_reason": reason });
        for (peer, expected) in [
            (skewed, "clock"),
            (dead_peer(PeerUnavailableReason::NothingListens), "start a node"),
            (dead_peer(PeerUnavailableReason::NoAnswer), "port"),
            (dead_peer(PeerUnavailableReason::NoRoute), "same network"),
            (dead_peer(PeerUnavailableReason::OtherNode), "another machine"),
            (dead_peer(PeerUnavailableReason::Refuses), "run on that machine"),
        ] {
            let (severity, remedy) = diagnose(peer);
            assert!(severity == Severity::Fail && remedy.contains(expected), "{remedy}");
        }
    }

    #[test]
    fn members_nearby_are_named_and_others_are_counted() {
        let nearby = [Some("desktop".to_owned()), None].map(|member| NearbyNode {
            peer_id: String::new(),
            addresses: Vec::new(),
            member,
        });
        let text = report_lan_peers(&nearby).unwrap().text;
        assert_eq!(text, "in this local network: desktop, 1 non-member peer(s)");
    }
}
