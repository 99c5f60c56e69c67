//! Who belongs to a federation: what each member says of itself, and who was taken in or removed.
//!
//! Every member has the same rights and keeps the whole roster. Two rosters that differ are merged entry by
//! entry, the later version wins, and so all come to the same one in whatever order they speak.

use std::collections::BTreeMap;

use bizra_proof::digest::domain_separated_digest;
use bizra_proof::id::NodeId;
use bizra_proof::identity::{KeyUse, PublicKey, Signature, is_label};
use bizra_proof::json::canonical;
use serde::{Deserialize, Serialize};

use crate::chain::Validator;

/// Members of one federation, this node included: the machines of a household or a team.
pub const MEMBERS_MAX: usize = 16;

/// Members and former members that are remembered. The oldest former ones are forgotten first.
const ENTRIES_MAX: usize = 64;

/// Addresses of one member.
pub const ADDRESSES_MAX: usize = 16;

/// Characters of an address or a peer id.
const ADDRESS_CHARS_MAX: usize = 160;

/// What is before the 32 bytes of an Ed25519 key in a peer id
/// (<https://github.com/libp2p/specs/blob/master/peer-ids/peer-ids.md>).
const PEER_ID_START: [u8; 6] = [0x00, 0x24, 0x08, 0x01, 0x12, 0x20];

/// What a node says of itself. The keys of its identity and of its transport both sign it, so nobody can name
/// the key of another node as his own, and only the node itself can name a new identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberCard {
    /// The key of its identity, in hex.
    pub public_key: String,
    /// Its name in the network, which is its transport's key. It stays when the identity changes.
    pub peer_id: String,
    /// What its owner calls the machine.
    pub name: String,
    /// Where it can be reached.
    pub addresses: Vec<String>,
    /// Of two cards the one with the higher number counts; milliseconds since the Unix epoch.
    pub version: u64,
    /// By `public_key`, over the canonical form of all but the signatures.
    pub signature: String,
    /// By the key in `peer_id`, over the same.
    pub transport_signature: String,
}

/// Why a card is not believed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CardError {
    /// Something in it is too long, or there is too much of it.
    #[error("a node's record has another form")]
    Form,
    /// One of its keys did not sign it.
    #[error("a node's record is not signed by its keys")]
    Signature,
}

impl MemberCard {
    /// The member as it would vote; `None` for a card that does not verify.
    pub fn validator(&self) -> Option<Validator> {
        let identity = PublicKey::admit_hex(&self.public_key).ok()?;
        Some(Validator { key: transport_key(&self.peer_id)?, identity, name: self.name.clone() })
    }

    /// What is signed.
    ///
    /// # Errors
    /// [`CardError::Form`] if it has no canonical form.
    pub fn statement(&self) -> Result<Vec<u8>, CardError> {
        let mut fields = serde_json::to_value(self).map_err(|_| CardError::Form)?;
        if let Some(fields) = fields.as_object_mut() {
            fields.remove("signature");
            fields.remove("transport_signature");
        }
        canonical(&fields).map_err(|_| CardError::Form)
    }

    /// Checks the form and both signatures.
    ///
    /// # Errors
    /// [`CardError`].
    pub fn verify(&self) -> Result<(), CardError> {
        let is_short = |text: &String| (1..=ADDRESS_CHARS_MAX).contains(&text.len());
        let has_form = is_short(&self.peer_id)
            && is_label(&self.name)
            && self.addresses.len() <= ADDRESSES_MAX
            && self.addresses.iter().all(is_short);
        if !has_form {
            return Err(CardError::Form);
        }
        let identity = PublicKey::admit_hex(&self.public_key).map_err(|_| CardError::Form)?;
        let transport = transport_key(&self.peer_id).ok_or(CardError::Form)?;
        let statement = self.statement()?;
        for (key, signature) in
            [(identity, &self.signature), (transport, &self.transport_signature)]
        {
            let signature = Signature::from_hex(signature).map_err(|_| CardError::Form)?;
            key.verify(KeyUse::Member, &statement, &signature).map_err(|_| CardError::Signature)?;
        }
        Ok(())
    }
}

/// The key that a peer id is made of; `None` if it is no peer id of an Ed25519 key.
pub fn transport_key(peer_id: &str) -> Option<PublicKey> {
    let bytes = bs58::decode(peer_id).into_vec().ok()?;
    let key = bytes.strip_prefix(&PEER_ID_START)?;
    PublicKey::admit(key.try_into().ok()?).ok()
}

/// Whether `text` is a peer id or a whole node id. A name or a prefix could be claimed by another machine.
pub fn is_member_id(text: &str) -> bool {
    text.len() < 64 && (transport_key(text).is_some() || NodeId::from_hex(text).is_ok())
}

/// A member, or somebody who was one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// What it says of itself.
    pub card: MemberCard,
    /// Whether it belongs to the federation; false once it has left or was removed.
    pub is_member: bool,
    /// Of two entries the one with the higher number counts; milliseconds since the Unix epoch.
    pub version: u64,
    /// Peer id of the member that took it in or removed it.
    pub by: String,
}

/// What a merge changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RosterChange {
    /// A node belongs to the federation from now on.
    Joined(MemberCard),
    /// A node no longer does.
    Left(MemberCard),
}

/// Everybody who belongs to the federation or did, by peer id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster(BTreeMap<String, Member>);

/// There is no room for another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the federation has {MEMBERS_MAX} members, which is the most; remove one")]
pub struct RosterFull;

impl Roster {
    /// Who belongs to it.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.0.values().filter(|member| member.is_member)
    }

    /// The member of this peer id.
    pub fn member(&self, peer_id: &str) -> Option<&Member> {
        self.0.get(peer_id).filter(|member| member.is_member)
    }

    /// Every entry, former members included.
    pub fn entries(&self) -> Vec<Member> {
        self.0.values().cloned().collect()
    }

    /// The same for equal rosters.
    pub fn digest(&self) -> String {
        let entries = serde_json::to_vec(&self.0).unwrap_or_default();
        domain_separated_digest(&entries).to_hex()
    }

    /// Takes a node in, or renews its card. `card` was verified.
    ///
    /// # Errors
    /// [`RosterFull`].
    pub fn admit(&mut self, card: MemberCard, by: &str, now_ms: u64) -> Result<(), RosterFull> {
        if self.member(&card.peer_id).is_none() && self.members().count() >= MEMBERS_MAX {
            return Err(RosterFull);
        }
        self.set(card, true, by, now_ms);
        Ok(())
    }

    /// Removes a member; `None` if there is none of this peer id.
    pub fn remove(&mut self, peer_id: &str, by: &str, now_ms: u64) -> Option<Member> {
        let card = self.member(peer_id)?.card.clone();
        self.set(card, false, by, now_ms);
        self.0.get(peer_id).cloned()
    }

    fn set(&mut self, card: MemberCard, is_member: bool, by: &str, now_ms: u64) {
        // Later than what it replaces, whatever the clocks say.
        let last = self.0.get(&card.peer_id).map_or(0, |known| known.version);
        let member = Member { is_member, version: now_ms.max(last + 1), by: by.to_owned(), card };
        self.0.insert(member.card.peer_id.clone(), member);
        self.forget();
    }

    /// Renews what a member says of itself. Tells whether anything changed.
    ///
    /// # Errors
    /// [`CardError`]; nothing changed then.
    pub fn renew(&mut self, card: MemberCard) -> Result<bool, CardError> {
        let Some(known) = self.0.get_mut(&card.peer_id) else { return Ok(false) };
        if card.version <= known.card.version {
            return Ok(false);
        }
        card.verify()?;
        known.card = card;
        Ok(true)
    }

    /// Takes in what a member says of everybody. Entries that are not believed are left out, and so are
    /// those that a former member made after it was removed.
    pub fn merge(&mut self, entries: Vec<Member>) -> Vec<RosterChange> {
        let mut changes = Vec::new();
        for entry in entries.into_iter().take(ENTRIES_MAX) {
            let Member { card, is_member, version, by } = entry;
            let peer_id = card.peer_id.clone();
            let is_by_outsider =
                self.0.get(&by).is_some_and(|by| !by.is_member && by.version < version);
            let known = self.0.get(&peer_id);
            let before = known.map(|known| (known.version, !known.is_member));
            if is_by_outsider {
                continue;
            }
            if known.is_none() && card.verify().is_err() || self.renew(card.clone()).is_err() {
                continue;
            }
            // At one moment a removal counts more.
            if before.is_some_and(|before| before >= (version, !is_member)) {
                continue;
            }
            let was_member = self.member(&peer_id).is_some();
            if is_member && !was_member && self.members().count() >= MEMBERS_MAX {
                continue;
            }
            // The newest card, which `renew` may have kept.
            let card = self.0.get(&peer_id).map_or(card, |known| known.card.clone());
            self.0.insert(peer_id, Member { card: card.clone(), is_member, version, by });
            match (was_member, is_member) {
                (false, true) => changes.push(RosterChange::Joined(card)),
                (true, false) => changes.push(RosterChange::Left(card)),
                _ => {}
            }
        }
        self.forget();
        changes
    }

    fn forget(&mut self) {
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
    use bizra_proof::identity::NodeKey;

    use super::*;

    fn key(number: u8) -> NodeKey {
        NodeKey::from_secret(&[number; 32])
    }

    fn peer(number: u8) -> String {
        let bytes = [&PEER_ID_START[..], key(number).public_key().as_bytes()].concat();
        bs58::encode(bytes).into_string()
    }

    fn card(number: u8, version: u64) -> MemberCard {
        signed_by(&key(number), number, version)
    }

    fn signed_by(identity: &NodeKey, number: u8, version: u64) -> MemberCard {
        let mut card = MemberCard {
            public_key: identity.public_key().to_hex(),
            peer_id: peer(number),
            name: format!("machine {number}"),
            addresses: vec!["/ip4/192.0.2.1/tcp/7946".to_owned()],
            version,
            signature: String::new(),
            transport_signature: String::new(),
        };
        let statement = card.statement().unwrap();
        let sign = |key: &NodeKey| key.sign(KeyUse::Member, &statement).signature.to_hex();
        (card.signature, card.transport_signature) = (sign(identity), sign(&key(number)));
        card
    }

    fn roster(numbers: &[u8]) -> Roster {
        let mut roster = Roster::default();
        for number in numbers {
            roster.admit(card(*number, 1), &peer(1), 10).unwrap();
        }
        roster
    }

    #[test]
    fn rosters_come_to_the_same_in_any_order() {
        let (mut one, mut other) = (roster(&[1, 2]), roster(&[1, 2]));
        one.admit(card(3, 1), &peer(1), 20).unwrap();
        other.remove(&peer(2), &peer(1), 30).unwrap();
        let (before, after) = (one.entries(), other.entries());
        let changes = one.merge(after);
        assert_eq!(changes, [RosterChange::Left(card(2, 1))]);
        assert_eq!(other.merge(before), [RosterChange::Joined(card(3, 1))]);
        assert_eq!((one.digest(), one.members().count()), (other.digest(), 2));
        assert_eq!(one.merge(other.entries()), []);
    }

    #[test]
    fn a_removal_holds_against_old_entries_and_against_a_clock_that_is_behind() {
        let old = roster(&[1, 2]);
        let mut now = old.clone();
        now.remove(&peer(2), &peer(1), 0).unwrap();
        assert_eq!(now.merge(old.entries()), []);
        assert!(now.member(&peer(2)).is_none());
        // Who was removed takes nobody in, neither itself nor others.
        let mut outsider = old;
        outsider.admit(card(2, 1), &peer(2), 99).unwrap();
        outsider.admit(card(4, 1), &peer(2), 99).unwrap();
        assert_eq!(now.merge(outsider.entries()), []);
        assert_eq!(now.members().count(), 1);
    }

    #[test]
    fn only_the_node_itself_changes_its_card_and_its_identity() {
        let mut roster = roster(&[1, 2]);
        let mut forged = card(2, 9);
        forged.addresses = vec!["/ip4/203.0.113.1/tcp/1".to_owned()];
        assert_eq!(roster.renew(forged), Err(CardError::Signature));
        let changed = signed_by(&key(7), 2, 9);
        let (identity, transport) = (&changed.signature, &changed.transport_signature);
        for (signature, transport_signature) in [(identity, identity), (transport, transport)] {
            let (signature, transport_signature) = (signature.clone(), transport_signature.clone());
            let stolen = MemberCard { signature, transport_signature, ..changed.clone() };
            assert_eq!(roster.renew(stolen), Err(CardError::Signature));
        }
        assert_eq!(roster.renew(changed), Ok(true));
        assert_eq!(roster.renew(card(2, 3)), Ok(false), "an older card changes nothing");
    }

    #[test]
    fn there_is_a_most_of_members_and_of_memories() {
        let mut roster = roster(&(1..=16).collect::<Vec<_>>());
        assert_eq!(roster.admit(card(17, 1), &peer(1), 20), Err(RosterFull));
        for number in 17..=120 {
            roster.remove(&peer(number - 1), &peer(1), u64::from(number)).unwrap();
            roster.admit(card(number, 1), &peer(1), u64::from(number)).unwrap();
        }
        assert_eq!((roster.members().count(), roster.entries().len()), (MEMBERS_MAX, ENTRIES_MAX));
    }
}
