//! The file `fleet` in a node's data directory: the membership of its fleet, the secret for
//! handshakes, and the invitations that this node has issued. A fleet is a group of nodes that
//! share computed answers. Its founder is the node that created it.
//!
//! Membership is stored as grants. A [`Grant`] is a member's signed statement that gives a node a
//! role (member, or reader, which may only ask) or revokes it. A new node, the guest, gets its
//! grant by presenting the token of an invitation to the node that issued it.
//!
//! A node without the file is in no fleet. The file has a version byte and the postcard encoding of
//! [`Fleet`], and only its owner can read it. In version 2 the [`Terms`] of each invitation follow.
//! In version 3 the label of each invitation follows these, then the labels of members, and
//! `label_lost_at`. The lowest version that holds all is written, so that older programs can open
//! the file where possible.
//!
//! Invariants: the file is replaced atomically, and the use of an invitation is saved before the
//! guest is admitted.

use std::convert::Infallible;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::id::{NodeId, Token};
use crate::identity::Signer;
use crate::membership::{
    Admitted, Grant, Invitations, LabelGrant, Members, NotAdmitted, Terms, Trust,
};
use crate::node::unix_micros;
use crate::private_files;

/// The name of the file in the data directory.
const FILE: &str = "fleet";

/// Why the fleet file could not be loaded or saved.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FleetFileError {
    /// The file is damaged, or a newer version wrote it.
    #[error("{} is damaged, or of a newer version", .0.display())]
    Malformed(PathBuf),
    /// The file cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
}

/// What the file holds.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fleet {
    pub(crate) founder: NodeId,
    /// The secret that all nodes of the fleet share. Without it a handshake fails.
    pub(crate) secret: [u8; 32],
    /// When the fleet last lost a member; see [`Trust::lost_at`].
    pub(crate) lost_at: u64,
    pub(crate) grants: Vec<Grant>,
    pub(crate) invitations: Invitations,
    #[serde(skip)]
    pub(crate) labels: Vec<LabelGrant>,
    /// See `Members::label_lost_at`.
    #[serde(skip)]
    pub(crate) label_lost_at: u64,
}

impl Fleet {
    /// A fleet of which only the founder is known.
    #[cfg(any(test, feature = "net", feature = "sim"))]
    pub(crate) fn new(founder: NodeId, secret: [u8; 32]) -> Self {
        Self {
            founder,
            secret,
            lost_at: 0,
            grants: Vec::new(),
            invitations: Invitations::default(),
            labels: Vec::new(),
            label_lost_at: 0,
        }
    }

    /// The roles that follow from the stored grants. `me` is this node.
    pub(crate) fn members(&self, me: NodeId) -> Members {
        let mut members = Members::new(self.founder);
        members.merge(me, self.grants.iter().copied());
        members.merge_labels(me, self.labels.iter().copied());
        members.label_lost_at = self.label_lost_at;
        members
    }

    /// Copies the running node's current membership from `trust`, unless that is still of another
    /// fleet.
    pub(crate) fn update(&mut self, trust: &Trust) {
        if trust.members.founder() != self.founder {
            return;
        }
        self.lost_at = trust.lost_at;
        self.grants = trust.members.grants(trust.me).copied().collect();
        self.labels = trust.members.label_grants().collect();
        self.label_lost_at = trust.members.label_lost_at;
        self.invitations.catch_up(trust.me, &trust.members);
    }
}

/// The file, and a copy of its contents.
pub(crate) struct FleetFile {
    /// `None` for a node without a data directory.
    path: Option<PathBuf>,
    /// `None` while the node is in no fleet.
    fleet: Mutex<Option<Fleet>>,
    /// Whether the last [`Self::update`] has failed, as on a full disk.
    pub(crate) is_behind: AtomicBool,
    /// Whether the node knows its fleet only from a bucket.
    pub(crate) has_no_peers: bool,
}

impl FleetFile {
    pub(crate) fn open(data_dir: Option<&Path>) -> Result<Self, FleetFileError> {
        let path = data_dir.map(|directory| directory.join(FILE));
        let fleet = path.as_deref().map(load).transpose()?.flatten();
        Ok(Self { path, fleet: Mutex::new(fleet), is_behind: false.into(), has_no_peers: false })
    }

    /// The file `bucket-fleet`, with what a node has learned from a bucket. It begins as `initial`.
    #[cfg(feature = "bucket")]
    pub(crate) fn without_peers(
        data_dir: Option<&Path>,
        initial: Fleet,
    ) -> Result<Self, FleetFileError> {
        let path = data_dir.map(|directory| directory.join("bucket-fleet"));
        let stored = path.as_deref().map(load).transpose()?.flatten();
        let mut fleet = initial.clone();
        if let Some(stored) = stored.filter(|it| it.founder == initial.founder) {
            fleet = stored;
            fleet.grants.extend(initial.grants);
            fleet.labels.extend(initial.labels);
        }
        Ok(Self {
            path,
            fleet: Mutex::new(Some(fleet)),
            is_behind: false.into(),
            has_no_peers: true,
        })
    }

    /// Without a file.
    #[cfg(feature = "sim")]
    pub(crate) fn in_memory(fleet: Fleet) -> Self {
        Self {
            path: None,
            fleet: Mutex::new(Some(fleet)),
            is_behind: false.into(),
            has_no_peers: false,
        }
    }

    /// What is known of the fleet. Waits while the file is written.
    pub(crate) fn read(&self) -> MutexGuard<'_, Option<Fleet>> {
        self.fleet.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies `change` to a copy of the contents and saves it. The outer error is from saving, the
    /// inner one from `change`; after either, nothing has changed. Blocks.
    pub(crate) fn change<T, E>(
        &self,
        change: impl FnOnce(&mut Option<Fleet>) -> Result<T, E>,
    ) -> Result<Result<T, E>, FleetFileError> {
        let mut current = self.read();
        let mut next = current.clone();
        let result = change(&mut next);
        if result.is_err() || next == *current {
            return Ok(result);
        }
        if let Some(path) = &self.path {
            next.as_ref()
                .map_or_else(|| fs::remove_file(path), |fleet| store(path, fleet))
                .map_err(|source| FleetFileError::Io { path: path.clone(), source })?;
        }
        *current = next;
        Ok(result)
    }

    /// Writes down who is in the fleet now. `trust` is called while the file is locked, so that the
    /// last call to write has the latest members. Blocks.
    pub(crate) fn update(&self, trust: impl FnOnce() -> Option<Trust>) {
        let copy_membership = |stored: &mut Option<Fleet>| {
            if let (Some(fleet), Some(trust)) = (stored, trust()) {
                fleet.update(&trust);
            }
            Ok::<_, Infallible>(())
        };
        let was_behind = self.is_behind.swap(false, Ordering::SeqCst);
        if let Err(error) = self.change(copy_membership) {
            self.is_behind.store(true, Ordering::SeqCst);
            if !was_behind {
                warn!(%error, "the members of the fleet cannot be recorded");
            }
        }
    }

    /// Admits a guest that presents this token: counts the use of the invitation, and signs a
    /// grant. Blocks.
    pub(crate) fn admit(
        &self,
        signer: &dyn Signer,
        guest: NodeId,
        token: Token,
        members: &Members,
    ) -> Result<Admitted, NotAdmitted> {
        let redeem_and_sign = |stored: &mut Option<Fleet>| {
            let fleet = stored.as_mut().ok_or(NotAdmitted::Unknown)?;
            fleet.invitations.admit(signer, (guest, token), members, unix_micros())
        };
        self.change(redeem_and_sign).unwrap_or_else(|error| {
            warn!(%error, "the use of an invitation cannot be recorded");
            Err(NotAdmitted::NotRecorded)
        })
    }
}

/// Whether the node of a directory is in a fleet. Fails if its file is damaged.
#[cfg(feature = "cli")]
pub(crate) fn check_fleet_file(data_dir: &Path) -> Result<bool, FleetFileError> {
    Ok(load(&data_dir.join(FILE))?.is_some())
}

fn load(path: &Path) -> Result<Option<Fleet>, FleetFileError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(FleetFileError::Io { path: path.to_owned(), source }),
    };
    decode(&bytes).map(Some).ok_or_else(|| FleetFileError::Malformed(path.to_owned()))
}

fn decode(bytes: &[u8]) -> Option<Fleet> {
    let (version, body) = bytes.split_first()?;
    let (mut fleet, mut rest) = postcard::take_from_bytes::<Fleet>(body).ok()?;
    if *version >= 2 {
        for invitation in &mut fleet.invitations.0 {
            (invitation.terms, rest) = postcard::take_from_bytes(rest).ok()?;
        }
    }
    if *version >= 3 {
        for invitation in &mut fleet.invitations.0 {
            (invitation.label, rest) = postcard::take_from_bytes(rest).ok()?;
        }
        ((fleet.labels, fleet.label_lost_at), rest) = postcard::take_from_bytes(rest).ok()?;
    }
    (matches!(version, 1..=3) && rest.is_empty()).then_some(fleet)
}

/// By how much the file can grow at least while the disk is full: about a hundred grants.
const SPARE_BYTES: usize = 16 << 10;

fn store(path: &Path, fleet: &Fleet) -> io::Result<()> {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    let (bytes, spare) = (encode(fleet)?, path.with_extension("spare"));
    // Otherwise a node with a full disk would forget an expulsion when it restarts.
    let stored = match private_files::replace_durably(path, &bytes) {
        Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => {
            private_files::replace_through(&spare, path, &bytes).map_err(|_| error)
        }
        stored => stored,
    };
    let has_room =
        fs::metadata(&spare).is_ok_and(|it| it.len() >= (bytes.len() + SPARE_BYTES) as u64);
    if !has_room {
        // After a full disk, this takes as much as the old file has freed.
        let zeros = vec![0; bytes.len() + 2 * SPARE_BYTES];
        let file = private_files::options().write(true).create(true).truncate(false).open(&spare);
        drop(file.and_then(|mut file| io::Write::write_all(&mut file, &zeros)));
    }
    stored
}

fn encode(fleet: &Fleet) -> io::Result<Vec<u8>> {
    let invitations = &fleet.invitations.0;
    let version = if !fleet.labels.is_empty() || invitations.iter().any(|it| it.label.is_some()) {
        3
    } else if invitations.iter().any(|it| it.terms != Terms::default()) {
        2
    } else {
        1
    };
    let mut bytes = vec![version];
    postcard::to_extend(fleet, &mut bytes).map_err(io::Error::other)?;
    if version >= 2 {
        for invitation in invitations {
            postcard::to_extend(&invitation.terms, &mut bytes).map_err(io::Error::other)?;
        }
    }
    if version >= 3 {
        for invitation in invitations {
            postcard::to_extend(&invitation.label, &mut bytes).map_err(io::Error::other)?;
        }
        postcard::to_extend(&(&fleet.labels, fleet.label_lost_at), &mut bytes)
            .map_err(io::Error::other)?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Identity;

    fn node(n: u8) -> NodeId {
        Identity::from_seed([n; 32]).node()
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_full_disk_does_not_keep_changes_from_being_saved() {
        let directory = tempfile::tempdir().expect("a temporary folder");
        let path = directory.path().join(FILE);
        store(&path, &Fleet::new(node(0), [7; 32])).unwrap();
        std::os::unix::fs::symlink("/dev/full", path.with_extension("unfinished")).unwrap();
        for founder in [1, 2].map(node) {
            store(&path, &Fleet::new(founder, [7; 32])).unwrap();
            assert_eq!(load(&path).unwrap().unwrap().founder, founder);
        }
    }

    #[test]
    fn version_1_is_read_and_is_written_unless_an_invitation_has_terms() {
        // No loss, no grants, and an invitation for 2 members until 100 that node 3 has used.
        let invitation = [&[0, 0, 1][..], &[5; 16], &[1, 2, 100, 1], node(3).as_bytes()].concat();
        let old = [&[1][..], node(0).as_bytes(), &[7; 32], &invitation].concat();
        let mut fleet = decode(&old).expect("it is whole");
        assert!(fleet.invitations.has_invited(node(3)) && fleet.invitations.0[0].is_open(99));
        let directory = tempfile::tempdir().expect("a temporary folder");
        let path = directory.path().join(FILE);
        let stored = |fleet: &Fleet| store(&path, fleet).and_then(|()| fs::read(&path)).unwrap();
        assert_eq!(stored(&fleet), old);
        fleet.invitations.0[0].terms.member_for = Some(9);
        assert_eq!(stored(&fleet), [&[2], &old[1..], &[1, 9, 0, 0]].concat());
        assert!(decode(&stored(&fleet)).as_ref() == Some(&fleet));

        let ci = "ci".parse().unwrap();
        fleet.invitations.0[0].label = Some(ci);
        assert_eq!(stored(&fleet), [&[3], &old[1..], &[1, 9, 0, 0], b"\x01\x02ci\0\0"].concat());
        let (founder, members) = (Identity::from_seed([0; 32]), Members::new(node(0)));
        let grant = members.sign(&founder, node(3), Some(crate::membership::Role::Member));
        fleet.grants.push(grant);
        fleet.labels.push(members.sign_label(&founder, &grant, ci));
        assert_eq!(decode(&stored(&fleet)).unwrap().members(node(0)).label(node(3)), Some(ci));
    }

    #[test]
    fn the_file_is_private_and_whole_or_refused() {
        let directory = tempfile::tempdir().expect("a temporary folder");
        let open = || FleetFile::open(Some(directory.path()));
        let file = open().expect("there is none");
        assert!(file.read().is_none());
        let fleet = Fleet::new(node(0), [7; 32]);
        let set_fleet = |stored: &mut Option<Fleet>| {
            *stored = Some(fleet.clone());
            Ok::<_, Infallible>(())
        };
        assert!(file.change(set_fleet).is_ok());
        assert!(open().expect("it is whole").read().as_ref() == Some(&fleet));
        let path = directory.path().join(FILE);
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;
            let mode = fs::metadata(&path).expect("it is there").permissions().mode();
            assert_eq!(mode & 0o777, 0o600);
        }
        let whole = fs::read(&path).expect("it is there");
        for wrong in [&whole[..whole.len() - 1], &[&whole[..], &[0]].concat(), &[2], &[]] {
            fs::write(&path, wrong).expect("written");
            assert!(matches!(open(), Err(FleetFileError::Malformed(_))), "{wrong:?}");
        }
    }
}
