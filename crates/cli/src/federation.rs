//! `bizra federation` and the membership commands: peers, invitations, proposals and offline verification of decisions.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use bizra_api::chain::ChainStatus;
use bizra_api::federation::{
    FederationStatus, InviteRequest, InviteResponse, JoinRequest, MachineName, PeerListResponse,
    ProposalPage,
};
use bizra_api::inference::GeneratedAnswer;
use bizra_domain::chain::CommitCertificate;
use bizra_domain::consensus::SignedProposalDecision;
use bizra_domain::federation::RecordedProposal;
use bizra_domain::gossip::Peer;
use bizra_domain::gossip::roster::MemberRole;
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use bizra_terminal::spinner::Spinner;
use serde_json::{Value, json};

use crate::args::{FederationCommand, InviteArgs};
use crate::client::{NodeClient, NodeConnectionOptions};
use crate::commands::{CommandOutputStreams, read_json};
use crate::{chain, compare, ledger, show};

/// Length of an abbreviated node id, in hex digits. Also the shortest prefix that selects a peer.
const SHORT_ID_DIGITS: usize = 8;

/// Runs a `bizra federation` subcommand and returns the exit code.
pub(super) async fn run(
    command: FederationCommand,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    match command {
        FederationCommand::Status => {
            let status = target.client()?.get(&["federation", "status"]).await?;
            output.print(&status, show::format_key_value_lines)
        }
        FederationCommand::Peers => list_peers(&target.client()?, output).await,
        FederationCommand::Remove { node } => remove_member(&node, &target.client()?, output).await,
        FederationCommand::Rename { name } => {
            let response =
                target.client()?.post(&["federation", "name"], &MachineName { name }).await?;
            output.print(&response, show::format_key_value_lines)
        }
        FederationCommand::Forgive { node } => {
            restore_member_trust(&node, &target.client()?, output).await
        }
        FederationCommand::Compare { model, prompts } => {
            compare::run_compare_command(&model, prompts, &target.client()?, output).await
        }
        FederationCommand::Leave => leave(&target.client()?, output).await,
        FederationCommand::Genesis { command } => chain::run_genesis(command, target, output).await,
        FederationCommand::Vote { command } => {
            chain::run_vote_command(command, &target.client()?, output).await
        }
        FederationCommand::Block(command) => {
            chain::run_block_command(command, target, output).await
        }
        FederationCommand::Pool(command) => {
            ledger::run_pool_command(command, &target.client()?, output).await
        }
        FederationCommand::Propose { file } => {
            let proposal = read_json(&file)?;
            let client = target.client()?;
            if lacks_quorum(&client).await {
                writeln!(
                    output.errors,
                    "Waiting for a quorum of validators. The proposal may still be decided if you cancel."
                )?;
            }
            let response = client.post(&["federation", "propose"], &proposal).await?;
            output.print(&response, show::format_key_value_lines)
        }
        FederationCommand::Proposals { limit, after } => {
            let mut query = vec![("limit", limit.to_string())];
            query.extend(after.map(|after| ("after", after)));
            let client = target.client()?;
            let page = client.get_with_query(&["federation", "proposals"], &query).await?;
            output.print_response(&client, &page, format_proposal_table)
        }
        FederationCommand::Proposal { id, verify: false } => {
            let record = target.client()?.get(&["federation", "proposals", &id]).await?;
            output.print(&record, show::format_key_value_lines)
        }
        FederationCommand::Proposal { id, verify: true } => {
            let record = target.client()?.get(&["federation", "proposals", &id]).await?;
            let mut verdict = verify_consensus_decision(&record);
            // A dishonest node could return a different, valid proposal.
            if record["proposal_id"] != id {
                verdict["valid"] = json!(false);
                verdict["reason"] =
                    json!("the node returned a different proposal than the requested one");
            }
            output.print_pass_fail_result(&verdict, "valid", show::format_key_value_lines)
        }
        FederationCommand::Verify { file } => output.print_pass_fail_result(
            &verify_consensus_decision(&read_json(&file)?),
            "valid",
            show::format_key_value_lines,
        ),
    }
}

/// Prints the other members of the federation.
pub(super) async fn list_peers(
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let peers = client.get(&["federation", "peers"]).await?;
    output.print_response(client, &peers, format_peer_table)
}

/// Fetches the other members of the federation.
pub(super) async fn fetch_peers(client: &NodeClient) -> Result<Vec<Peer>, CliError> {
    Ok(client.get_as::<PeerListResponse>(&["federation", "peers"]).await?.peers)
}

/// Creates an invitation and prints the join command. With `--wait` or in a terminal, waits for the peers to join.
pub(super) async fn invite(
    args: InviteArgs,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let InviteArgs { duration, admin, uses, wait } = args;
    let should_wait = !output.is_json && (wait || std::io::stdout().is_terminal());
    let initial_peers = if should_wait { fetch_peers(client).await? } else { Vec::new() };
    let seconds = u32::try_from(duration.as_secs().max(1)).unwrap_or(u32::MAX);
    let body = InviteRequest {
        seconds: Some(seconds),
        uses: Some(uses),
        role: admin.then_some(MemberRole::Admin),
    };
    let response = client.post(&["federation", "invitations"], &body).await?;
    output.print_response(client, &response, |response: &InviteResponse| {
        format!("bizra join {}\n", show::format_cell(&response.invitation))
    })?;
    if !output.is_json {
        let status: FederationStatus = client.get_as(&["federation", "status"]).await?;
        let addresses = show::format_cell(&status.listen_addrs);
        writeln!(
            output.errors,
            "This node accepts connections from members at {addresses} until you run bizra federation leave."
        )?;
    }
    if !should_wait {
        return Ok(0);
    }
    writeln!(
        output.errors,
        "Run this on the other machine while its node is running. Waiting ..."
    )?;
    let mut known_ids: Vec<String> = initial_peers.into_iter().map(|peer| peer.node_id).collect();
    let (mut joined_count, deadline) = (0, Instant::now() + duration);
    while joined_count < uses {
        if Instant::now() > deadline {
            writeln!(output.errors, "The invitation has expired; run bizra invite again.")?;
            return Ok(1);
        }
        tokio::time::sleep(JOIN_POLL_INTERVAL).await;
        for peer in fetch_peers(client).await? {
            if !known_ids.contains(&peer.node_id) {
                joined_count += 1;
                writeln!(output.errors, "{} joined.", peer_label(&peer))?;
                known_ids.push(peer.node_id);
            }
        }
    }
    Ok(0)
}

/// Interval for polling the peer list while waiting for peers to join.
const JOIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Joins the federation that issued `invitation`.
pub(super) async fn join(
    invitation: &str,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let body = JoinRequest { invitation: invitation.to_owned() };
    let response =
        Spinner::during("Connecting to the member", client.post(&["federation", "join"], &body))
            .await?;
    output.print_response(client, &response, |response: &PeerListResponse| {
        let names: Vec<String> = response.peers.iter().map(peer_label).collect();
        format!("Joined {}. bizra peers shows their models.\n", names.join(", "))
    })
}

/// Returns the name of the peer that generated `response`, if a peer did.
pub(super) async fn serving_peer_name(
    client: &NodeClient,
    response: &GeneratedAnswer,
) -> Option<String> {
    let backend = response.attempts.last().filter(|_| response.tier == "Pool")?.backend.as_str();
    let mut peers = fetch_peers(client).await.ok()?.into_iter();
    peers.find(|peer| peer.backend.as_deref() == Some(backend)).map(|peer| peer.name)
}

/// Removes a member, given by name or node id prefix, and prints all members that were removed.
async fn remove_member(
    node: &str,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let before = fetch_peers(client).await?;
    let node_id = resolve_peer(node, &before)?.node_id.as_str();
    let response = client.delete(&["federation", "peers", node_id]).await?;
    let after = fetch_peers(client).await?;
    let removed_peers =
        before.iter().filter(|peer| after.iter().all(|it| it.peer_id != peer.peer_id));
    let text: String =
        removed_peers.map(|peer| format!("{} was removed.\n", peer_label(peer))).collect();
    output.print(&response, |_| text)
}

/// Adds a federation member to this node's blocklist, or removes it from that list.
pub(super) async fn set_member_blocked(
    node: &str,
    is_blocked: bool,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let node_id = fetch_member_node_id(node, client).await?;
    let path = ["federation", "peers", &node_id, "block"];
    let (peer, state) = match is_blocked {
        true => (client.post(&path, &json!({})).await?, "blocked on this node"),
        false => (client.delete(&path).await?, "no longer blocked"),
    };
    output.print_response(client, &peer, |peer| format!("{} is {state}.\n", peer_label(peer)))
}

/// Restores trust in a federation member whose answers failed verification.
async fn restore_member_trust(
    node: &str,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let node_id = fetch_member_node_id(node, client).await?;
    let peer = client.post(&["federation", "peers", &node_id, "forgive"], &json!({})).await?;
    output.print_response(client, &peer, |peer| format!("{} is trusted again.\n", peer_label(peer)))
}

/// Resolves a member's name or node id prefix to its node id.
pub(super) async fn fetch_member_node_id(
    node: &str,
    client: &NodeClient,
) -> Result<String, CliError> {
    Ok(resolve_peer(node, &fetch_peers(client).await?)?.node_id.clone())
}

/// Finds a peer by its name or node id prefix.
pub(super) fn resolve_peer<'a>(name_or_id: &str, peers: &'a [Peer]) -> Result<&'a Peer, CliError> {
    resolve_member(name_or_id, peers, |it| (&it.name, &it.node_id))
}

/// Finds one of `members` by its name or node id prefix.
pub(super) fn resolve_member<'a, T>(
    name_or_id: &str,
    members: &'a [T],
    name_and_id: impl Fn(&'a T) -> (&'a String, &'a String),
) -> Result<&'a T, CliError> {
    let is_match = |member: &&'a T| {
        let (name, id) = name_and_id(member);
        name == name_or_id || (id.starts_with(name_or_id) && name_or_id.len() >= SHORT_ID_DIGITS)
    };
    let matches: Vec<&T> = members.iter().filter(is_match).collect();
    match matches[..] {
        [first, ..] if matches.iter().all(|it| name_and_id(it).1 == name_and_id(first).1) => {
            Ok(first)
        }
        [] => {
            let error = format!("peer not found: {name_or_id}; see bizra peers");
            Err(CliError::Usage(error))
        }
        _ => {
            let error = format!("ambiguous peer name: {name_or_id}; use the node id");
            Err(CliError::Usage(error))
        }
    }
}

/// Whether the federation runs consensus (has a genesis document) but too few validators are reachable for a quorum.
async fn lacks_quorum(client: &NodeClient) -> bool {
    let chain: ChainStatus = client.get_as(&["federation", "chain"]).await.unwrap_or_default();
    let reachable = chain.validators.iter().filter(|it| it.height.is_some());
    chain.federation.is_some() && reachable.count() < chain.quorum
}

/// Leaves the federation.
async fn leave(client: &NodeClient, output: &mut CommandOutputStreams<'_>) -> Result<u8, CliError> {
    if lacks_quorum(client).await {
        let status: FederationStatus = client.get_as(&["federation", "status"]).await?;
        let id = show::format_cell(&status.node_id);
        writeln!(
            output.errors,
            "Cannot record that this node is leaving: no quorum is reachable. If this node is a validator, the others must run: bizra federation vote expel {id}"
        )?;
    }
    let response = client.post(&["federation", "leave"], &json!({})).await?;
    output.print(&response, |_| "This node has left the federation.\n".to_owned())
}

/// Formats a peer as its name and abbreviated node id.
pub(super) fn peer_label(peer: &Peer) -> String {
    printable::escape_line(&format!("{} ({:.SHORT_ID_DIGITS$})", peer.name, peer.node_id))
}

/// Verifies a consensus decision, given as a proposal record or as its vote certificate alone, and returns the result
/// as JSON.
///
/// Only self-consistency is checked. The user must decide whether to trust the validators that it names.
fn verify_consensus_decision(value: &Value) -> Value {
    let result = if value.get("certificate").is_some() {
        RecordedProposal::from_json(value)
            .and_then(|record| record.verify().map(|()| record.to_json()["certificate"].take()))
            .map_err(|error| error.to_string())
    } else {
        let decision = SignedProposalDecision::from_json(value);
        let verify =
            |decision: SignedProposalDecision| decision.verify().map(|()| decision.to_json());
        decision.and_then(verify).map_err(|error| error.to_string())
    };
    match result {
        Ok(certificate) => {
            let commit = serde_json::from_value::<CommitCertificate>(certificate.clone()).ok();
            let votes = commit.and_then(|it| it.verify().ok()).map_or(1, |it| it.votes.len());
            let mut report = certificate.get("header").unwrap_or(&certificate).clone();
            if let Some(fields) = report.as_object_mut() {
                fields.remove("votes");
                fields.insert("votes_received".into(), votes.into());
                fields.insert("valid".into(), true.into());
                fields.insert("reason".into(), Value::Null);
            }
            report
        }
        Err(reason) => json!({ "valid": false, "reason": reason }),
    }
}

pub(super) fn format_peer_table(list: &PeerListResponse) -> String {
    let header =
        ["NAME", "STATE", "RTT MS", "TRUST", "MODELS", "ROLE", "INVITED BY", "NODE ID", "NOTE"];
    let rows = list.peers.iter().map(|it| {
        show::row![
            it.name,
            it.state,
            it.rtt_ms,
            it.score,
            it.models,
            it.role,
            it.invited_by,
            it.node_id,
            it.note
        ]
    });
    show::format_rows(&header, rows)
}

fn format_proposal_table(page: &ProposalPage) -> String {
    let rows = page
        .proposals
        .iter()
        .map(|it| show::row![it.proposed_at, it.status, it.height, it.pattern_id, it.proposal_id]);
    show::format_rows(&["PROPOSED", "STATUS", "HEIGHT", "PATTERN", "ID"], rows)
        + &show::next_page_hint(page.next.as_deref())
}

#[cfg(test)]
mod tests {
    use bizra_domain::federation::{PatternProposal, RecordedProposal};
    use bizra_fixtures::{expired_proposal_record, mark_proposal_committed, sample_proposal_draft};

    use super::*;

    fn committed_proposal() -> RecordedProposal {
        mark_proposal_committed(
            expired_proposal_record(PatternProposal::new(sample_proposal_draft()).unwrap()),
            1,
        )
    }

    #[test]
    fn proposal_record_and_certificate_are_verified_offline() {
        let record = committed_proposal().to_json();
        let report = verify_consensus_decision(&record);
        assert_eq!((&report["valid"], &report["height"]), (&json!(true), &json!(1)), "{report}");
        assert_eq!(report["proposal"], record["proposal_id"]);
        assert_eq!(verify_consensus_decision(&record["certificate"])["valid"], true);
        let mut tampered = record.clone();
        tampered["certificate"]["height"] = json!(2);
        let report = verify_consensus_decision(&tampered);
        assert_eq!(report["valid"], false);
        assert!(report["reason"].is_string(), "{report}");
        for malformed in [json!(null), json!({}), json!([1]), json!({ "certificate": null })] {
            assert_eq!(verify_consensus_decision(&malformed)["valid"], false, "{malformed}");
        }
    }

    #[test]
    fn proposals_and_peers_are_formatted_as_tables() {
        let page = json!({ "proposals": [committed_proposal().summary_json()], "next": "prop_1" });
        let text = format_proposal_table(&serde_json::from_value(page).unwrap());
        assert!(
            text.contains("committed") && text.ends_with("for more: --after prop_1\n"),
            "{text}"
        );
        assert_eq!(format_peer_table(&PeerListResponse { peers: Vec::new() }).lines().count(), 1);
    }
}
