//! `bizra doctor --network`: diagnoses peer connectivity from the node's federation status.

use serde_json::Value;

use super::DoctorFinding;
use crate::show::format_json_for_terminal;

/// Maximum clock skew between peers, in milliseconds. Envelopes from a node with a larger skew are rejected.
const CLOCK_SKEW_MS_MAX: u64 = bizra_proof::envelope::verify::FUTURE_MS_MAX.unsigned_abs();

/// Derives the network check results from the response of `GET /federation/status`.
pub(super) fn diagnose_federation_network(status: &Value) -> Vec<DoctorFinding> {
    if status["mode"] == "solo" {
        let remedy = "bizra invite prints the command to run on the other machine".to_owned();
        return vec![DoctorFinding::warn("network", "this node is not in a federation", remedy)];
    }
    let listens = format_json_for_terminal(&status["listen_addrs"]);
    let own = if status["connected"] == true && !listens.is_empty() {
        DoctorFinding::ok("network", format!("this node listens on {listens}"))
    } else {
        let remedy = "check this machine's network connection and the node's log".to_owned();
        DoctorFinding::fail("network", "other machines cannot reach this node", remedy)
    };
    let peers = status["peer_list"].as_array().into_iter().flatten();
    std::iter::once(own).chain(report_lan_peers(status)).chain(peers.map(diagnose_peer)).collect()
}

/// Lists the peers discovered on the local network, or returns `None` if there are none.
fn report_lan_peers(status: &Value) -> Option<DoctorFinding> {
    let all = status["nearby"].as_array().filter(|all| !all.is_empty())?;
    let mut names: Vec<String> =
        all.iter().filter_map(|it| it["member"].as_str()).map(str::to_owned).collect();
    let others = all.len() - names.len();
    if others > 0 {
        names.push(format!("{others} of other federations or programs"));
    }
    Some(DoctorFinding::ok("nearby", format!("in this local network: {}", names.join(", "))))
}

fn diagnose_peer(peer: &Value) -> DoctorFinding {
    let (name, note) =
        (format_json_for_terminal(&peer["name"]), format_json_for_terminal(&peer["note"]));
    if peer["state"] != "alive" {
        let remedy = match peer["trouble"].as_str() {
            Some("nothing_listens") => {
                "start a node there; if one is running at a new address, it will reconnect by itself"
            }
            Some("no_answer") => {
                "open the port of the address for UDP and TCP in the firewall of that machine"
            }
            Some("no_route") => "connect both machines to the same network, or to the same VPN",
            Some("other_node") => {
                "that address belongs to another machine now; start the node on the right one"
            }
            _ => "run on that machine: bizra doctor --network",
        };
        return DoctorFinding::fail("member", format!("{name}: {note}"), remedy.to_owned());
    }
    let ahead = peer["clock_ahead_ms"].as_i64().unwrap_or_default();
    if ahead.unsigned_abs() > CLOCK_SKEW_MS_MAX {
        let text = format!("{name}: its clock differs by {} s", ahead / 1000);
        let remedy = "set both clocks, for example with: timedatectl set-ntp true".to_owned();
        return DoctorFinding::fail("member", text, remedy);
    }
    if peer["backend"].is_null() && !note.is_empty() {
        let remedy =
            format!("if that machine is not to be trusted: bizra federation remove {name}");
        return DoctorFinding::fail("member", format!("{name}: {note}"), remedy);
    }
    if peer["relayed"] == true {
        let text = format!("{name}: reached by a relay instead of a direct path, which is slower");
        let remedy = "hole punching failed; forward the port in one router and set gossip.advertise, or use a VPN";
        return DoctorFinding::warn("member", text, remedy.to_owned());
    }
    let own = concat!("bizra-omega/", env!("CARGO_PKG_VERSION"));
    let version = format_json_for_terminal(&peer["agent_version"]);
    let text = format!(
        "{name}: RTT {} ms, at {}",
        format_json_for_terminal(&peer["rtt_ms"]),
        format_json_for_terminal(&peer["address"])
    );
    if version == own {
        return DoctorFinding::ok("member", text);
    }
    let remedy = "run the same version on all machines".to_owned();
    DoctorFinding::warn("member", format!("{text}; it runs {version}, this one {own}"), remedy)
}

#[cfg(test)]
mod tests {
    use bizra_domain::gossip::PeerUnavailableReason;
    use serde_json::json;

    use super::*;
    use crate::doctor::Severity;

    #[test]
    fn each_cause_has_a_remedy() {
        assert_eq!(
            diagnose_federation_network(&json!({ "mode": "solo" }))[0].state,
            Severity::Warn
        );
        let found = |peer: Value| {
            let status = json!({
                "mode": "federated", "connected": true, "listen_addrs": ["/ip4/192.0.2.1/tcp/7946"],
                "peer_list": [peer],
            });
            let found = diagnose_federation_network(&status).remove(1);
            (found.state, found.remedy.unwrap_or_default())
        };
        let version = concat!("bizra-omega/", env!("CARGO_PKG_VERSION"));
        let alive = json!({
            "state": "alive", "clock_ahead_ms": 3, "agent_version": version, "backend": "peer-1",
        });
        assert_eq!(found(alive.clone()), (Severity::Ok, String::new()));
        let mut late = alive.clone();
        late["clock_ahead_ms"] = json!(-90_000);
        let mut relayed = alive.clone();
        relayed["relayed"] = json!(true);
        assert_eq!(found(relayed).0, Severity::Warn);
        let mut old = alive;
        old["agent_version"] = json!("bizra-omega/0.0.1");
        assert_eq!(found(old).0, Severity::Warn);
        let away = |trouble: PeerUnavailableReason| json!({ "state": "dead", "trouble": trouble });
        for (peer, way) in [
            (late, "clock"),
            (away(PeerUnavailableReason::NothingListens), "start a node"),
            (away(PeerUnavailableReason::NoAnswer), "port"),
            (away(PeerUnavailableReason::NoRoute), "same network"),
            (away(PeerUnavailableReason::OtherNode), "another machine"),
            (away(PeerUnavailableReason::Refuses), "run on that machine"),
        ] {
            let (state, remedy) = found(peer);
            assert!(state == Severity::Fail && remedy.contains(way), "{remedy}");
        }
    }

    #[test]
    fn members_nearby_are_named_and_others_are_counted() {
        let status = json!({ "mode": "federated", "nearby": [
            { "peer_id": "a", "member": "desktop" }, { "peer_id": "b", "member": null },
        ] });
        let text = &diagnose_federation_network(&status)[1].text;
        assert_eq!(text, "in this local network: desktop, 1 of other federations or programs");
    }
}
