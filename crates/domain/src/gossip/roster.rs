//! Federation membership: members' self-signed records, and their admissions and removals.
//!
//! Every member holds the whole roster. Rosters merge entry by entry and the later version wins, so they converge
//! regardless of gossip order. Only admins admit and remove. They sign their entries, so ordinary members can relay
//! them but not forge them.

use std::collections::BTreeMap;

use bizra_proof::digest::domain_separated_digest;
use bizra_proof::id::NodeId;
use bizra_proof::identity::{
    NodeKey, PublicKey, Signature, SignaturePurpose, is_valid_identity_label,
};
use bizra_proof::json::to_canonical_bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::chain::Validator;

/// Maximum number of members, this node included; sized for a household or a team.
pub const MEMBERS_MAX: usize = 16;

/// Maximum number of roster entries, counting current and former members. The oldest former members are evicted first.
const ENTRIES_MAX: usize = 64;

/// Maximum number of addresses per member.
pub const ADDRESSES_MAX: usize = 16;

/// Maximum length of an address or a peer id, in characters.
const ADDRESS_CHARS_MAX: usize = 160;

/// Prefix of the 32-byte Ed25519 key in a peer id (<https://github.com/libp2p/specs/blob/master/peer-ids/peer-ids.md>).
const PEER_ID_PREFIX: [u8; 6] = [0x00, 0x24, 0x08, 0x01, 0x12, 0x20];

/// A node's self-signed peer record.
///
/// Both the identity key and the transport key sign it, so nobody can claim another node's key, and only the node
/// itself can announce a new identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedPeerRecord {
    /// Identity key, in hex.
    pub public_key: String,
    /// libp2p peer id, derived from the transport key. Unchanged when the node replaces its signing key.
    pub peer_id: String,
    /// Machine name, chosen by the owner.
    pub name: String,
    /// Addresses at which the node can be reached; at most [`ADDRESSES_MAX`].
    pub addresses: Vec<String>,
    /// Version of the record: a Unix time in milliseconds. When two member lists are merged, the higher version is
    /// kept.
    pub version: u64,
    /// Signature by `public_key` over the canonical JSON of all fields but the signatures.
    pub signature: String,
    /// Signature by the libp2p key in `peer_id` over the canonical JSON of all fields but the signatures.
    pub transport_signature: String,
}

/// Verification error of a [`SignedPeerRecord`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerRecordError {
    /// A field is malformed or exceeds its limit.
    #[error("malformed peer record: a field is invalid or exceeds its limit")]
    Malformed,
    /// One of the peer record's two signatures is invalid.
    #[error("invalid signature on a peer record")]
    Signature,
}

impl SignedPeerRecord {
    /// Converts the peer record to a consensus validator; `None` if one of its keys is malformed. Signatures are not
    /// verified.
    pub fn to_validator(&self) -> Option<Validator> {
        let identity = PublicKey::from_hex(&self.public_key).ok()?;
        Some(Validator {
            key: public_key_from_peer_id(&self.peer_id)?,
            identity,
            name: self.name.clone(),
        })
    }

    /// The bytes that the node signs: the record as canonical JSON, without the signatures.
    ///
    /// # Errors
    /// [`PeerRecordError::Malformed`] if it has no canonical form.
    pub fn signing_bytes(&self) -> Result<Vec<u8>, PeerRecordError> {
        let mut fields = serde_json::to_value(self).map_err(|_| PeerRecordError::Malformed)?;
        if let Some(fields) = fields.as_object_mut() {
            fields.remove("signature");
            fields.remove("transport_signature");
        }
        to_canonical_bytes(&fields).map_err(|_| PeerRecordError::Malformed)
    }

    /// Validates the fields and verifies both signatures.
    ///
    /// # Errors
    /// [`PeerRecordError`].
    pub fn verify(&self) -> Result<(), PeerRecordError> {
        let has_valid_length = |text: &String| (1..=ADDRESS_CHARS_MAX).contains(&text.len());
        let is_well_formed = has_valid_length(&self.peer_id)
            && is_valid_identity_label(&self.name)
            && self.addresses.len() <= ADDRESSES_MAX
            && self.addresses.iter().all(has_valid_length);
        if !is_well_formed {
            return Err(PeerRecordError::Malformed);
        }
        let identity =
            PublicKey::from_hex(&self.public_key).map_err(|_| PeerRecordError::Malformed)?;
        let transport = public_key_from_peer_id(&self.peer_id).ok_or(PeerRecordError::Malformed)?;
        let signing_bytes = self.signing_bytes()?;
        for (key, signature) in
            [(identity, &self.signature), (transport, &self.transport_signature)]
        {
            let signature =
                Signature::from_hex(signature).map_err(|_| PeerRecordError::Malformed)?;
            key.verify(SignaturePurpose::Member, &signing_bytes, &signature)
                .map_err(|_| PeerRecordError::Signature)?;
        }
        Ok(())
    }
}

/// Extracts the public key from a peer id; `None` unless it encodes an Ed25519 key.
pub fn public_key_from_peer_id(peer_id: &str) -> Option<PublicKey> {
    let bytes = bs58::decode(peer_id).into_vec().ok()?;
    let key = bytes.strip_prefix(&PEER_ID_PREFIX)?;
    PublicKey::from_bytes(key.try_into().ok()?).ok()
}

/// Derives the libp2p peer id from a node's transport public key.
pub fn peer_id(key: &PublicKey) -> String {
    bs58::encode([&PEER_ID_PREFIX[..], key.as_bytes()].concat()).into_string()
}

/// Whether `text` is a libp2p peer id or a full node id. Names and id prefixes do not count, since another machine
/// could claim them.
pub fn is_peer_id_or_node_id(text: &str) -> bool {
    text.len() < 64 && (public_key_from_peer_id(text).is_some() || NodeId::from_hex(text).is_ok())
}

/// Role of a federation member: an ordinary member, or an admin who may invite and remove members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MemberRole {
    /// An ordinary member, which uses and offers models but cannot invite or remove other members.
    #[default]
    Member,
    /// A member that may also invite and remove other members.
    Admin,
}

/// Roster entry of a current or former member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RosterEntry {
    /// The member's self-signed record.
    #[serde(rename = "card")]
    pub record: SignedPeerRecord,
    /// Whether the node is a current member; false once it has left or was removed.
    pub is_member: bool,
    /// Version of the entry: a Unix time in milliseconds. When two member lists are merged, the higher version is kept.
    pub version: u64,
    /// Peer id of the member that admitted or removed the node.
    #[serde(rename = "by")]
    pub signer_id: String,
    /// The member's role. In a [`Roster`], `None` only for members that left before roles existed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<MemberRole>,
    /// Signature over this entry by the member that admitted or removed the node (`signer_id`), made with its libp2p
    /// key. `None` in entries from before roles existed, and for members removed together with their inviter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signature: Option<Signature>,
}

impl RosterEntry {
    /// Whether this is a current member that may invite and remove other members.
    pub fn is_admin(&self) -> bool {
        self.is_member && self.role == Some(MemberRole::Admin)
    }

    /// Gives `role` to a current member that has none.
    fn set_missing_role(&mut self, role: MemberRole) {
        self.role = self.role.or(self.is_member.then_some(role));
    }

    /// The bytes that an admin signs for this entry. They are not JSON, so they cannot be confused with a signed peer
    /// record.
    fn signing_bytes(&self) -> Vec<u8> {
        let Self { record, is_member, version, signer_id, .. } = self;
        format!(
            "roster entry {} {is_member} {} {version} {signer_id}",
            record.peer_id,
            self.is_admin()
        )
        .into_bytes()
    }

    fn has_valid_signature(&self) -> bool {
        let (Some(key), Some(signature), Some(_)) =
            (public_key_from_peer_id(&self.signer_id), &self.signature, self.role)
        else {
            return false;
        };
        key.verify(SignaturePurpose::Member, &self.signing_bytes(), signature).is_ok()
    }

    /// Returns the key that resolves a conflict between two entries for the same peer; the greater key wins. A higher
    /// version wins first, then a removal, then a signed entry.
    fn conflict_resolution_key(&self) -> (u64, bool, bool) {
        (self.version, !self.is_member, self.signature.is_some())
    }
}

/// A membership change caused by merging a peer's roster (member list) into this node's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RosterChange {
    /// A node joined the federation.
    Joined(SignedPeerRecord),
    /// A node left or was removed.
    Left(SignedPeerRecord),
}

/// All current and former members, keyed by peer id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster(BTreeMap<String, RosterEntry>);

/// The roster already has [`MEMBERS_MAX`] members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the federation has reached its limit of {MEMBERS_MAX} members; remove one")]
pub struct RosterFull;

impl Roster {
    /// Makes admins of the members that joined before roles existed, when every member was one. Call it only on the
    /// roster that this node stored: a received entry without a role is an ordinary member, and is stored as such.
    pub fn upgrade_stored_entries(&mut self) {
        self.0.values_mut().for_each(|entry| entry.set_missing_role(MemberRole::Admin));
    }

    /// Iterates over the current members.
    pub fn members(&self) -> impl Iterator<Item = &RosterEntry> {
        self.0.values().filter(|member| member.is_member)
    }

    /// The current member with this peer id.
    pub fn member(&self, peer_id: &str) -> Option<&RosterEntry> {
        self.0.get(peer_id).filter(|member| member.is_member)
    }

    /// Whether this peer id is that of an admin.
    pub fn is_admin(&self, peer_id: &str) -> bool {
        self.0.get(peer_id).is_some_and(RosterEntry::is_admin)
    }

    /// The entry of a member or a former member.
    pub fn entry(&self, peer_id: &str) -> Option<&RosterEntry> {
        self.0.get(peer_id)
    }

    /// Every entry, former members included.
    pub fn entries(&self) -> Vec<RosterEntry> {
        self.0.values().cloned().collect()
    }

    /// Hex digest of all entries, for comparing rosters.
    pub fn digest(&self) -> String {
        let entries = serde_json::to_vec(&self.0).unwrap_or_default();
        domain_separated_digest(&entries).to_hex()
    }

    /// Adds a node to the roster, and signs the entry with `signing_key`, an admin's transport key. `peer_record` must
    /// already be verified.
    ///
    /// # Errors
    /// [`RosterFull`].
    pub fn admit(
        &mut self,
        peer_record: SignedPeerRecord,
        role: MemberRole,
        signing_key: &NodeKey,
        now_ms: u64,
    ) -> Result<(), RosterFull> {
        if self.member(&peer_record.peer_id).is_none() && self.members().count() >= MEMBERS_MAX {
            return Err(RosterFull);
        }
        self.insert_signed_entry(peer_record, true, role, signing_key, now_ms);
        Ok(())
    }

    /// Removes a member, signing the entry with the transport key `signing_key` of an admin or of that member.
    ///
    /// Returns `None` if no member has this peer id. Call
    /// [`cascade_removals_to_invitees`](Self::cascade_removals_to_invitees) afterwards.
    pub fn remove(
        &mut self,
        peer_id: &str,
        signing_key: &NodeKey,
        now_ms: u64,
    ) -> Option<RosterEntry> {
        let record = self.member(peer_id)?.record.clone();
        Some(self.insert_signed_entry(record, false, MemberRole::Member, signing_key, now_ms))
    }

    fn insert_signed_entry(
        &mut self,
        peer_record: SignedPeerRecord,
        is_member: bool,
        role: MemberRole,
        key: &NodeKey,
        now_ms: u64,
    ) -> RosterEntry {
        let signer_id = peer_id(key.public_key());
        // Order the entry after the one it replaces and after its signer's admission, regardless of clock skew.
        let next_version = |peer_id| self.0.get(peer_id).map_or(0, |known| known.version + 1);
        let version = now_ms.max(next_version(&peer_record.peer_id)).max(next_version(&signer_id));
        let mut entry = RosterEntry {
            record: peer_record,
            is_member,
            version,
            signer_id,
            role: Some(role),
            signature: None,
        };
        entry.signature =
            Some(key.sign(SignaturePurpose::Member, &entry.signing_bytes()).signature);
        self.0.insert(entry.record.peer_id.clone(), entry.clone());
        self.evict_former_members();
        entry
    }

    /// Removes every member who was invited, directly or indirectly, by a removed member, and returns the changes.
    ///
    /// Keeps the member who made the removal, and those for which `is_exempt` returns `true`. Each node computes the
    /// same result locally, so invitees unknown to the removing member are removed too.
    pub fn cascade_removals_to_invitees(
        &mut self,
        is_exempt: impl Fn(&str) -> bool,
    ) -> Vec<RosterChange> {
        let mut changes = Vec::new();
        loop {
            let orphan = self.members().find_map(|member| {
                let (id, inviter) = (&member.record.peer_id, self.0.get(&member.signer_id)?);
                // Voluntary leaves do not cascade, nor do removals from before roles existed.
                let was_removed = !inviter.is_member
                    && inviter.role.is_some()
                    && inviter.signer_id != member.signer_id;
                (was_removed && inviter.signer_id != *id && !is_exempt(id)).then(|| RosterEntry {
                    record: member.record.clone(),
                    is_member: false,
                    // Not earlier than the inviter's removal, or entries that it signed until then would be void.
                    version: inviter.version.max(member.version + 1),
                    signer_id: inviter.signer_id.clone(),
                    role: Some(MemberRole::Member),
                    signature: None,
                })
            });
            let Some(orphan) = orphan else { return changes };
            changes.push(RosterChange::Left(orphan.record.clone()));
            self.0.insert(orphan.record.peer_id.clone(), orphan);
        }
    }

    /// Replaces a member's signed peer record if `peer_record` is newer. Returns whether the roster changed.
    ///
    /// # Errors
    /// [`PeerRecordError`]; the roster is then unchanged.
    pub fn update_peer_record(
        &mut self,
        peer_record: SignedPeerRecord,
    ) -> Result<bool, PeerRecordError> {
        let Some(known) = self.0.get_mut(&peer_record.peer_id) else { return Ok(false) };
        if peer_record.version <= known.record.version {
            return Ok(false);
        }
        peer_record.verify()?;
        known.record = peer_record;
        Ok(true)
    }

    /// Builds a joining node's first member list from the entries that its inviter sent. Only each peer record's own
    /// signatures are checked, since there is no earlier list to compare with.
    pub fn from_join_response(entries: Vec<RosterEntry>) -> Self {
        let entries = entries.into_iter().take(ENTRIES_MAX).filter(|it| it.record.verify().is_ok());
        let mut roster = Self(entries.map(|it| (it.record.peer_id.clone(), it)).collect());
        roster.0.values_mut().for_each(|entry| entry.set_missing_role(MemberRole::Member));
        if roster.members().count() <= MEMBERS_MAX { roster } else { Self::default() }
    }

    /// Merges the roster entries sent by the member `sender_peer_id` into this roster.
    ///
    /// Skips entries that were neither sent nor signed by an admin, unless a member signed its own departure. Also
    /// skips entries that a former member made after its removal.
    pub fn merge(
        &mut self,
        mut entries: Vec<RosterEntry>,
        sender_peer_id: &str,
    ) -> Vec<RosterChange> {
        let (mut changes, is_from_admin) = (Vec::new(), self.is_admin(sender_peer_id));
        entries.truncate(ENTRIES_MAX);
        // An admin's admission comes before the entries that it signed.
        entries.sort_by_key(|entry| entry.version);
        for mut entry in entries {
            entry.set_missing_role(MemberRole::Member);
            let peer_id = entry.record.peer_id.clone();
            if self.update_peer_record(entry.record.clone()).is_err() {
                continue;
            }
            let (known, signer) = (self.0.get(&peer_id), self.0.get(&entry.signer_id));
            let is_signed_after_removal =
                signer.is_some_and(|signer| !signer.is_member && signer.version < entry.version);
            if is_signed_after_removal
                || known.is_some_and(|known| {
                    known.conflict_resolution_key() >= entry.conflict_resolution_key()
                })
            {
                continue;
            }
            // The version check prevents replay of entries that the same key signed in an earlier federation.
            let may_sign = |signer: &RosterEntry| {
                signer.is_admin() && signer.version < entry.version
                    || entry.signer_id == peer_id && !entry.is_member
            };
            if !(is_from_admin || signer.is_some_and(may_sign) && entry.has_valid_signature()) {
                continue;
            }
            match known {
                // Keep the newest peer record, which `update_peer_record` stored above.
                Some(known) => entry.record = known.record.clone(),
                None if entry.record.verify().is_err() => continue,
                None => {}
            }
            match (self.member(&peer_id).is_some(), entry.is_member) {
                (false, true) if self.members().count() >= MEMBERS_MAX => continue,
                (false, true) => changes.push(RosterChange::Joined(entry.record.clone())),
                (true, false) => changes.push(RosterChange::Left(entry.record.clone())),
                _ => {}
            }
            self.0.insert(peer_id, entry);
        }
        self.evict_former_members();
        changes
    }

    fn evict_former_members(&mut self) {
        while self.0.len() > ENTRIES_MAX {
            let former = self.0.iter().filter(|(_, member)| !member.is_member);
            let oldest = former.min_by_key(|(_, member)| member.version);
            let Some(oldest) = oldest.map(|(peer_id, _)| peer_id.clone()) else { return };
            self.0.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u8) -> NodeKey {
        NodeKey::from_secret(&[number; 32])
    }

    fn peer(number: u8) -> String {
        peer_id(key(number).public_key())
    }

    fn peer_record(number: u8, version: u64) -> SignedPeerRecord {
        peer_record_signed_by(&key(number), number, version)
    }

    fn peer_record_signed_by(identity: &NodeKey, number: u8, version: u64) -> SignedPeerRecord {
        let mut record = SignedPeerRecord {
            public_key: identity.public_key().to_hex(),
            peer_id: peer(number),
            name: format!("machine {number}"),
            addresses: vec!["/ip4/192.0.2.1/tcp/7946".to_owned()],
            version,
            signature: String::new(),
            transport_signature: String::new(),
        };
        let signing_bytes = record.signing_bytes().unwrap();
        let sign =
            |key: &NodeKey| key.sign(SignaturePurpose::Member, &signing_bytes).signature.to_hex();
        (record.signature, record.transport_signature) = (sign(identity), sign(&key(number)));
        record
    }

    fn roster(numbers: &[u8]) -> Roster {
        let mut roster = Roster::default();
        for number in numbers {
            roster.admit(peer_record(*number, 1), MemberRole::Admin, &key(1), 10).unwrap();
        }
        roster
    }

    #[test]
    fn rosters_converge_in_any_merge_order() {
        let (mut one, mut other) = (roster(&[1, 2]), roster(&[1, 2]));
        one.admit(peer_record(3, 1), MemberRole::Admin, &key(1), 20).unwrap();
        other.remove(&peer(2), &key(1), 30).unwrap();
        let (with_admission, with_removal) = (one.entries(), other.entries());
        let changes = one.merge(with_removal, &peer(1));
        assert_eq!(changes, [RosterChange::Left(peer_record(2, 1))]);
        assert_eq!(
            other.merge(with_admission, &peer(1)),
            [RosterChange::Joined(peer_record(3, 1))]
        );
        assert_eq!((one.digest(), one.members().count()), (other.digest(), 2));
        assert_eq!(one.merge(other.entries(), &peer(1)), []);
    }

    #[test]
    fn removal_survives_stale_entries_and_clock_skew() {
        let old = roster(&[1, 2]);
        let mut current = old.clone();
        current.remove(&peer(2), &key(1), 0).unwrap();
        assert_eq!(current.merge(old.entries(), &peer(1)), []);
        assert!(current.member(&peer(2)).is_none());
        // A removed member cannot admit anyone, including itself.
        let mut outsider = old;
        outsider.admit(peer_record(2, 1), MemberRole::Admin, &key(2), 99).unwrap();
        outsider.admit(peer_record(4, 1), MemberRole::Admin, &key(2), 99).unwrap();
        assert_eq!(current.merge(outsider.entries(), &peer(1)), []);
        assert_eq!(current.members().count(), 1);
    }

    /// A roster with admins 1 and 2 and ordinary member 3; node 1 invited the other two.
    fn team() -> Roster {
        let mut roster = roster(&[1, 2]);
        roster.admit(peer_record(3, 1), MemberRole::Member, &key(1), 20).unwrap();
        roster
    }

    #[test]
    fn ordinary_member_relays_entries_but_signs_only_its_own_departure() {
        let is_accepted = |change: &dyn Fn(&mut Roster)| {
            let (mut theirs, mut ours) = (team(), team());
            change(&mut theirs);
            ours.merge(theirs.entries(), &peer(3));
            ours != team()
        };
        assert!(is_accepted(&|it| it
            .admit(peer_record(4, 1), MemberRole::Member, &key(2), 30)
            .unwrap()));
        assert!(is_accepted(&|it| drop(it.remove(&peer(2), &key(1), 30))));
        assert!(is_accepted(&|it| drop(it.remove(&peer(3), &key(3), 30))));
        assert!(!is_accepted(&|it| it
            .admit(peer_record(4, 1), MemberRole::Member, &key(3), 30)
            .unwrap()));
        assert!(!is_accepted(&|it| it
            .admit(peer_record(3, 1), MemberRole::Admin, &key(3), 30)
            .unwrap()));
        assert!(!is_accepted(&|it| drop(it.remove(&peer(2), &key(3), 30))));
        // An admin-signed entry with its role altered, or stripped.
        for role in [Some(MemberRole::Admin), None] {
            assert!(!is_accepted(&|it| {
                let entry = it.0.get_mut(&peer(3)).unwrap();
                (entry.role, entry.version) = (role, 99);
            }));
        }
    }

    #[test]
    fn removal_cascades_to_invitees_except_the_remover() {
        let remaining_members = |remover: u8, removed: u8| {
            let mut ours = team();
            // Invitations that the remover has not seen.
            ours.admit(peer_record(4, 1), MemberRole::Admin, &key(2), 30).unwrap();
            ours.admit(peer_record(5, 1), MemberRole::Member, &key(4), 31).unwrap();
            let mut theirs = team();
            theirs.remove(&peer(removed), &key(remover), 40).unwrap();
            ours.merge(theirs.entries(), &peer(3));
            ours.cascade_removals_to_invitees(|_| false);
            (1..=5).filter(|it| ours.member(&peer(*it)).is_some()).collect::<Vec<_>>()
        };
        assert_eq!(remaining_members(1, 2), [1, 3]);
        assert_eq!(remaining_members(2, 1), [2, 4, 5]);
        assert_eq!(remaining_members(2, 2), [1, 3, 4, 5], "a voluntary leave does not cascade");
    }

    #[test]
    fn entries_signed_before_a_cascaded_removal_stay_valid() {
        let mut stale = team();
        stale.admit(peer_record(4, 1), MemberRole::Admin, &key(2), 30).unwrap();
        let mut current = stale.clone();
        current.remove(&peer(3), &key(4), 40).unwrap();
        current.remove(&peer(2), &key(1), 50).unwrap();
        current.cascade_removals_to_invitees(|_| false);
        stale.merge(current.entries(), &peer(1));
        assert_eq!(stale.digest(), current.digest());
    }

    fn entry_without_role(number: u8) -> serde_json::Value {
        serde_json::json!({ "card": peer_record(number, 1), "is_member": true, "version": 30, "by": peer(1) })
    }

    #[test]
    fn stored_member_without_a_role_stays_an_admin() {
        let stored = serde_json::json!({ peer(4): entry_without_role(4) });
        let mut roster: Roster = serde_json::from_value(stored).unwrap();
        roster.upgrade_stored_entries();
        assert!(roster.is_admin(&peer(4)));
    }

    #[test]
    fn received_member_without_a_role_is_no_admin_even_after_a_restart() {
        let entry: RosterEntry = serde_json::from_value(entry_without_role(4)).unwrap();
        assert!(!entry.is_admin());
        let mut merged = team();
        merged.merge(vec![entry.clone()], &peer(1));
        for roster in [merged, Roster::from_join_response(vec![entry])] {
            let mut reloaded: Roster = serde_json::from_value(serde_json::json!(roster)).unwrap();
            reloaded.upgrade_stored_entries();
            assert_eq!(reloaded.member(&peer(4)).unwrap().role, Some(MemberRole::Member));
        }
    }

    #[test]
    fn peer_record_update_needs_both_signatures_and_a_newer_version() {
        let mut roster = roster(&[1, 2]);
        let mut forged = peer_record(2, 9);
        forged.addresses = vec!["/ip4/203.0.113.1/tcp/1".to_owned()];
        assert_eq!(roster.update_peer_record(forged), Err(PeerRecordError::Signature));
        let changed = peer_record_signed_by(&key(7), 2, 9);
        let (identity, transport) = (&changed.signature, &changed.transport_signature);
        for (signature, transport_signature) in [(identity, identity), (transport, transport)] {
            let (signature, transport_signature) = (signature.clone(), transport_signature.clone());
            let stolen = SignedPeerRecord { signature, transport_signature, ..changed.clone() };
            assert_eq!(roster.update_peer_record(stolen), Err(PeerRecordError::Signature));
        }
        assert_eq!(roster.update_peer_record(changed), Ok(true));
        assert_eq!(
            roster.update_peer_record(peer_record(2, 3)),
            Ok(false),
            "an older peer record is ignored"
        );
    }

    #[test]
    fn members_and_former_members_are_bounded() {
        let mut roster = roster(&(1..=16).collect::<Vec<_>>());
        assert_eq!(
            roster.admit(peer_record(17, 1), MemberRole::Admin, &key(1), 20),
            Err(RosterFull)
        );
        for number in 17..=120 {
            roster.remove(&peer(number - 1), &key(1), u64::from(number)).unwrap();
            roster
                .admit(peer_record(number, 1), MemberRole::Admin, &key(1), u64::from(number))
                .unwrap();
        }
        assert_eq!((roster.members().count(), roster.entries().len()), (MEMBERS_MAX, ENTRIES_MAX));
    }
}
