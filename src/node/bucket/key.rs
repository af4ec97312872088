//! Bucket keys, and the nodes that know their fleet only from the bucket.
//!
//! A bucket key is the secret key of a labelled member, with the grants that prove that. The member
//! has *left* from the start: its answers count, but no peer lets it connect or waits for it. So
//! any number of nodes can be this member at once.
//!
//! Invariant: the key is never written to a file.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use super::Bucket;
use crate::fabric::ExtendedInput;
use crate::id::NodeId;
use crate::identity::{Ed25519, Identity, Signer};
use crate::membership::{Grant, LabelGrant, Members, Role};
use crate::node::bucket_calls::{BUCKET_KEY_VAR, BucketResponse, KEY_WITHHELD_VAR, NewKey};
use crate::node::config::bucket::BucketSettings;
use crate::node::fleet::file::{Fleet, FleetFile};
use crate::node::{FleetError, StartError, random};
use crate::request::Label;

#[derive(Serialize, Deserialize)]
pub(crate) struct BucketKey {
    seed: [u8; 32],
    founder: NodeId,
    grants: Vec<Grant>,
    label: LabelGrant,
}

impl BucketKey {
    /// An empty variable counts as unset: that is how CI systems withhold a secret.
    pub(crate) fn from_environment() -> Result<Option<Self>, StartError> {
        let text = std::env::var_os(BUCKET_KEY_VAR).unwrap_or_default();
        let text: String = text.to_string_lossy().split_whitespace().collect();
        if text.is_empty() {
            return Ok(None);
        }
        let invalid = || wrong("is not the whole line from `evalmesh invite --bucket-key`");
        Self::parse(&text).map(Some).ok_or_else(invalid)
    }

    /// As [`Self::from_environment`], but fails in a command from which the key is withheld.
    pub(crate) fn for_new_node() -> Result<Option<Self>, StartError> {
        match Self::from_environment()? {
            None if std::env::var_os(KEY_WITHHELD_VAR).is_some() => Err(wrong(
                "is withheld from this command; start the node before it with `evalmesh run true`",
            )),
            key => Ok(key),
        }
    }

    #[cfg(feature = "cli")]
    pub(super) fn founder_in_environment() -> Option<NodeId> {
        Some(Self::from_environment().ok()??.founder)
    }

    pub(super) fn node(&self) -> NodeId {
        self.identity().node()
    }

    /// Whether these bytes have the start of any key. A mere mention of [`PREFIX`] is none.
    pub(super) fn occurs_in(bytes: &[u8]) -> bool {
        const LEN: usize = 128;
        memchr::memmem::find_iter(bytes, PREFIX).any(|at| {
            bytes[at + PREFIX.len()..]
                .get(..LEN)
                .is_some_and(|it| URL_SAFE_NO_PAD.decode(it).is_ok())
        })
    }

    /// The part of its text that has only the secret key.
    pub(super) fn secret_text(&self) -> String {
        URL_SAFE_NO_PAD.encode(&self.seed[..self.seed.len() / 3 * 3])
    }

    pub(in crate::node) fn other_node() -> StartError {
        wrong("needs a data directory that was never used without this key; set EVALMESH_DATA")
    }

    pub(in crate::node) fn identity(&self) -> Identity {
        Identity::from_seed(self.seed)
    }

    fn new(seed: [u8; 32], label: Label, administrator: &dyn Signer, members: &Members) -> Self {
        let own = Identity::from_seed(seed);
        let grant = members.sign(administrator, own.node(), Some(Role::Member));
        let mut grants = members.appointment(administrator.node());
        grants.extend([grant, members.declare_bucket_key(&own)]);
        let label = members.sign_label(administrator, &grant, label);
        Self { seed, founder: members.founder(), grants, label }
    }

    fn parse(text: &str) -> Option<Self> {
        let text = text.trim_matches(['"', '\'', '\u{feff}']).strip_prefix(PREFIX)?;
        let key: Self = postcard::from_bytes(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()?;
        let me = key.node();
        let mut members = Members::new(key.founder);
        members.merge(me, members.check(key.grants.clone(), &Ed25519).ok()?);
        members.merge_labels(me, members.check_labels(vec![key.label], &Ed25519).ok()?);
        (members.label(me).is_some() && members.is_bucket_key(me)).then_some(key)
    }

    fn text(&self) -> String {
        let bytes = postcard::to_vec(self).expect("plain values encode into memory");
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

/// The fleet of a node with these settings. `joined` is that of its data directory.
pub(in crate::node) fn choose_fleet(
    joined: FleetFile,
    key: Option<&BucketKey>,
    settings: &BucketSettings,
    data_dir: Option<&Path>,
) -> Result<FleetFile, StartError> {
    if key.is_some() && settings.address.is_none() {
        return Err(wrong("needs the setting `bucket`"));
    }
    let of_joined = joined.read().as_ref().map(|fleet| fleet.founder);
    let founder = key.map(|key| key.founder).or(of_joined).or(settings.founder);
    if settings.founder.is_some_and(|set| Some(set) != founder) {
        let why = "`founder` is not that of this node's fleet or bucket key";
        return Err(StartError::Config(why.to_owned()));
    }
    let has_no_peers = key.is_some() || (of_joined.is_none() && settings.address.is_some());
    let Some(founder) = founder.filter(|_| has_no_peers) else { return Ok(joined) };
    // Only handshakes need the fleet's secret.
    let mut fleet = Fleet::new(founder, [0; 32]);
    if let Some(key) = key {
        fleet.grants.clone_from(&key.grants);
        fleet.labels = vec![key.label];
    }
    Ok(FleetFile::without_peers(data_dir, fleet)?)
}

impl Bucket {
    /// Founds a fleet if need be. Responds with the status if the bucket cannot be used.
    pub(super) async fn make_key(&self, label: Label) -> Result<BucketResponse, FleetError> {
        let node = &self.node;
        // It may have been demoted.
        self.catch_up().await;
        if !self.members().is_administrator(node.id()) {
            return Ok(BucketResponse::NotAdministrator);
        }
        node.found_fleet().await?;
        self.check().await;
        if !self.is_usable() || !self.has_published() {
            return Ok(BucketResponse::Status(Box::new(self.status())));
        }
        let seed = random().map_err(|error| FleetError::NotRecorded(error.to_string()))?;
        let key = BucketKey::new(seed, label, &node.inner.identity, &self.members());
        node.publish(key.grants.clone()).await?;
        // A label is in force only with its grant.
        node.tell_fabric(ExtendedInput::LabelsChecked(node.id(), Ok(vec![key.label]))).await?;
        node.publish(Vec::new()).await?;
        node.machines().await?;
        let new = NewKey { text: key.text(), node: key.node(), founder: key.founder };
        Ok(BucketResponse::Key(Box::new(new)))
    }
}

fn wrong(what: &str) -> StartError {
    StartError::Config(format!("{BUCKET_KEY_VAR} {what}"))
}

/// Has the version of the format, and lets secret scanners recognize a key.
const PREFIX: &str = "evalmesh-bucket-key-1-";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_proves_its_label_by_itself_if_an_administrator_has_made_it() {
        let [founder, other] = [0, 1].map(|seed| Identity::from_seed([seed; 32]));
        let mut members = Members::new(founder.node());
        let text = |by: &Identity, members: &Members| {
            BucketKey::new([2; 32], "ci".parse().unwrap(), by, members).text()
        };
        assert!(BucketKey::parse(&text(&other, &members)).is_none());
        members.merge(founder.node(), members.promote(&founder, other.node()));
        for whole in [text(&founder, &members), text(&other, &members)] {
            let key = BucketKey::parse(&whole).unwrap();
            assert!(BucketKey::occurs_in(format!("KEY={whole}").as_bytes()));
            assert!(!BucketKey::occurs_in(include_bytes!("key.rs")));
            members.merge(founder.node(), key.grants.clone());
            assert_eq!(members.access(key.node()), None);
            for position in (PREFIX.len()..whole.len()).step_by(17) {
                let mut changed = whole.clone();
                let other = if whole[position..].starts_with('A') { "B" } else { "A" };
                changed.replace_range(position..=position, other);
                assert!(BucketKey::parse(&changed).is_none(), "{position}");
                assert!(BucketKey::parse(&whole[..position]).is_none());
            }
        }
    }
}
