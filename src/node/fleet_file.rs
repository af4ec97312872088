//! The file `fleet` in a node's data directory: the membership of its fleet, the secret for
//! handshakes, and the invitations that this node has issued. A fleet is a group of nodes that
//! share computed answers. Its founder is the node that created it.
//!
//! Membership is stored as grants. A [`Grant`] is a member's signed statement that gives a node a
//! role (member, or reader, which may only ask) or revokes it. A new node, the guest, gets its
//! grant by presenting the token of an invitation to the node that issued it.
//!
//! A node without the file is in no fleet. The file has a version byte and the postcard encoding of
//! [`Fleet`], and only its owner can read it. Invariants: the file is replaced atomically, and the
//! use of an invitation is saved before the guest is admitted.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::id::{NodeId, Token};
use crate::identity::Signer;
use crate::limits::MAX_GRANTS;
use crate::membership::{Grant, Members, NotAdmitted, Role, Trust};
use crate::node::unix_micros;
use crate::private_files;

/// The name of the file in the data directory.
const FILE: &str = "fleet";
/// The first byte of the file.
const VERSION: u8 = 1;

/// Invitations that a node can have at a time.
pub(super) const MAX_INVITATIONS: usize = 64;
/// With this many grants a fleet admits no more members. The rest is headroom for revocations.
const MAX_GRANTS_FOR_ADMISSION: usize = MAX_GRANTS - 240;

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
pub(super) struct Fleet {
    pub(super) founder: NodeId,
    /// The secret that all nodes of the fleet share. Without it a handshake fails.
    pub(super) secret: [u8; 32],
    /// When the fleet last lost a member; see [`Trust::lost_at`].
    pub(super) lost_at: u64,
    pub(super) grants: Vec<Grant>,
    pub(super) invitations: Vec<IssuedInvitation>,
}

/// An invitation that this node made.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IssuedInvitation {
    pub(super) token: Token,
    pub(super) role: Role,
    /// How many nodes may use it.
    pub(super) uses: u32,
    /// In microseconds since 1970.
    pub(super) expires: u64,
    /// The nodes that used it. Each may use it again, since the response may have been lost.
    pub(super) used_by: Vec<NodeId>,
}

impl IssuedInvitation {
    fn is_used_up(&self) -> bool {
        self.used_by.len() >= self.uses as usize
    }
}

impl Fleet {
    /// A fleet of which only the founder is known.
    pub(super) fn new(founder: NodeId, secret: [u8; 32]) -> Self {
        Self { founder, secret, lost_at: 0, grants: Vec::new(), invitations: Vec::new() }
    }

    /// The roles that follow from the stored grants. `me` is this node.
    pub(super) fn members(&self, me: NodeId) -> Members {
        let mut members = Members::new(self.founder);
        members.merge(me, self.grants.iter().copied());
        members
    }

    /// Adds an invitation, and forgets expired ones. Returns whether there is room for it. `now` is
    /// in microseconds since 1970.
    pub(super) fn invite(&mut self, invitation: IssuedInvitation, now: u64) -> bool {
        // The readers that this node let in are known only from their invitations, so expired
        // invitations with readers are kept while there is room.
        let has_readers = |it: &IssuedInvitation| it.role == Role::Reader && !it.used_by.is_empty();
        self.invitations.retain(|other| now < other.expires || has_readers(other));
        if self.invitations.len() >= MAX_INVITATIONS {
            self.invitations.retain(|other| now < other.expires && !other.is_used_up());
        }
        let has_room = self.invitations.len() < MAX_INVITATIONS;
        if has_room {
            self.invitations.push(invitation);
        }
        has_room
    }

    /// Counts the use of an invitation. Returns the role that it gives.
    pub(super) fn redeem(
        &mut self,
        token: Token,
        guest: NodeId,
        now: u64,
    ) -> Result<Role, NotAdmitted> {
        let invitation = self.invitations.iter_mut().find(|invitation| invitation.token == token);
        let invitation = invitation.ok_or(NotAdmitted::Unknown)?;
        if now >= invitation.expires {
            return Err(NotAdmitted::Expired);
        }
        if !invitation.used_by.contains(&guest) {
            if invitation.is_used_up() {
                return Err(NotAdmitted::UsedUp);
            }
            invitation.used_by.push(guest);
        }
        Ok(invitation.role)
    }

    /// The readers that this node invited.
    pub(super) fn readers(&self) -> BTreeSet<NodeId> {
        let for_readers =
            self.invitations.iter().filter(|invitation| invitation.role == Role::Reader);
        for_readers.flat_map(|invitation| invitation.used_by.iter().copied()).collect()
    }

    /// Whether a node used one of these invitations.
    pub(super) fn has_invited(&self, guest: NodeId) -> bool {
        self.invitations.iter().any(|invitation| invitation.used_by.contains(&guest))
    }

    /// Copies the running node's current membership from `trust`, unless that is still of another
    /// fleet. Deletes invitations that were used by nodes that are now expelled: such a node could
    /// use the invitation again, or pass it on.
    pub(super) fn update(&mut self, trust: &Trust) {
        if trust.members.founder() != self.founder {
            return;
        }
        self.lost_at = trust.lost_at;
        self.grants = trust.members.grants(trust.me).copied().collect();
        // Having no role is not enough to count as expelled: a guest may still be joining.
        let revocations = self.grants.iter().filter(|grant| grant.role.is_none());
        let expelled: BTreeSet<NodeId> = revocations
            .map(|grant| grant.node)
            .filter(|node| trust.members.role(*node).is_none())
            .collect();
        let used_by_expelled = |invitation: &IssuedInvitation| {
            invitation.used_by.iter().any(|it| expelled.contains(it))
        };
        self.invitations.retain(|invitation| !used_by_expelled(invitation));
    }
}

/// The file, and a copy of its contents.
pub(super) struct FleetFile {
    /// `None` for a node without a data directory.
    path: Option<PathBuf>,
    /// `None` while the node is in no fleet.
    fleet: Mutex<Option<Fleet>>,
}

impl FleetFile {
    pub(super) fn open(data_dir: Option<&Path>) -> Result<Self, FleetFileError> {
        let path = data_dir.map(|directory| directory.join(FILE));
        let fleet = path.as_deref().map(load).transpose()?.flatten();
        Ok(Self { path, fleet: Mutex::new(fleet) })
    }

    /// What is known of the fleet. Waits while the file is written.
    pub(super) fn read(&self) -> MutexGuard<'_, Option<Fleet>> {
        self.fleet.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies `change` to a copy of the contents and saves it. The outer error is from saving, the
    /// inner one from `change`; after either, nothing has changed. Blocks.
    pub(super) fn change<T, E>(
        &self,
        change: impl FnOnce(&mut Option<Fleet>) -> Result<T, E>,
    ) -> Result<Result<T, E>, FleetFileError> {
        let mut current = self.read();
        let mut next = current.clone();
        let result = change(&mut next);
        if result.is_err() || next == *current {
            return Ok(result);
        }
        if let (Some(path), Some(fleet)) = (&self.path, &next) {
            store(path, fleet)
                .map_err(|source| FleetFileError::Io { path: path.clone(), source })?;
        }
        *current = next;
        Ok(result)
    }

    /// Writes down who is in the fleet now. `trust` is called while the file is locked, so that the
    /// last call to write has the latest members. Blocks.
    pub(super) fn update(&self, trust: impl FnOnce() -> Option<Trust>) {
        let copy_membership = |stored: &mut Option<Fleet>| {
            if let (Some(fleet), Some(trust)) = (stored, trust()) {
                fleet.update(&trust);
            }
            Ok::<_, Infallible>(())
        };
        if let Err(error) = self.change(copy_membership) {
            warn!(%error, "the members of the fleet cannot be recorded");
        }
    }

    /// Admits a guest that presents this token: counts the use of the invitation, and signs a
    /// grant. Blocks.
    pub(super) fn admit(
        &self,
        signer: &dyn Signer,
        guest: NodeId,
        token: Token,
        members: &Members,
    ) -> Result<Grant, NotAdmitted> {
        let redeem_and_sign = |stored: &mut Option<Fleet>| {
            let fleet = stored.as_mut().ok_or(NotAdmitted::Unknown)?;
            let role = fleet.redeem(token, guest, unix_micros())?;
            if let Some(known) = members.current_grant(signer.node(), guest, role) {
                // A retry gets the same grant. A new one would have a higher version, and could
                // survive the revocation of the first.
                return Ok(*known);
            }
            if role == Role::Reader && members.is_member(guest) {
                return Err(NotAdmitted::IsMember);
            }
            if role == Role::Member
                && members.grants(signer.node()).count() >= MAX_GRANTS_FOR_ADMISSION
            {
                return Err(NotAdmitted::Full);
            }
            let grant = members.sign(signer, guest, Some(role));
            let mut with_grant = members.clone();
            with_grant.merge(signer.node(), [grant]);
            // The founder may have banned the guest, or this node.
            with_grant.role(guest).map(|_| grant).ok_or(NotAdmitted::NoRole)
        };
        self.change(redeem_and_sign).unwrap_or_else(|error| {
            warn!(%error, "the use of an invitation cannot be recorded");
            Err(NotAdmitted::NotRecorded)
        })
    }
}

fn load(path: &Path) -> Result<Option<Fleet>, FleetFileError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(FleetFileError::Io { path: path.to_owned(), source }),
    };
    match bytes.split_first().map(|(version, rest)| (version, postcard::take_from_bytes(rest))) {
        Some((&VERSION, Ok((fleet, [])))) => Ok(Some(fleet)),
        _ => Err(FleetFileError::Malformed(path.to_owned())),
    }
}

fn store(path: &Path, fleet: &Fleet) -> io::Result<()> {
    let bytes = postcard::to_extend(fleet, vec![VERSION]).map_err(io::Error::other)?;
    private_files::replace_durably(path, &bytes)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::identity::{Identity, Signer};

    fn node(n: u8) -> NodeId {
        Identity::from_seed([n; 32]).node()
    }

    fn invitation(n: u8, uses: u32) -> IssuedInvitation {
        let token = Token::from_bytes([n; 16]);
        IssuedInvitation { token, role: Role::Member, uses, expires: 100, used_by: Vec::new() }
    }

    #[test]
    fn an_invitation_counts_nodes_and_ends_in_time() {
        let (mut fleet, token) = (Fleet::new(node(0), [7; 32]), Token::from_bytes([1; 16]));
        assert!(fleet.invite(invitation(1, 2), 0));
        assert_eq!(fleet.redeem(Token::from_bytes([2; 16]), node(1), 0), Err(NotAdmitted::Unknown));
        for guest in [1, 1, 2, 1] {
            assert_eq!(fleet.redeem(token, node(guest), 99), Ok(Role::Member));
        }
        assert_eq!(fleet.redeem(token, node(3), 99), Err(NotAdmitted::UsedUp));
        assert_eq!(fleet.redeem(token, node(1), 100), Err(NotAdmitted::Expired));
        for n in 2..=64 {
            assert!(fleet.invite(invitation(n, 1), 0));
        }
        assert!(fleet.invite(invitation(65, 1), 0), "the first one is used up");
        assert!(!fleet.invite(invitation(66, 1), 0));
        assert!(fleet.invite(invitation(66, 1), 100), "the others have expired");
    }

    #[test]
    fn a_guest_gets_one_grant_and_a_member_does_not_become_a_reader() {
        let founder = Identity::from_seed([0; 32]);
        let (file, me) = (FleetFile::open(None).expect("in memory"), founder.node());
        let mut fleet = Fleet::new(me, [7; 32]);
        let (member, reader) =
            (invitation(1, 9), IssuedInvitation { role: Role::Reader, ..invitation(2, 9) });
        let tokens = [member.token, reader.token];
        for invitation in [member, reader] {
            fleet.invite(IssuedInvitation { expires: u64::MAX, ..invitation }, 0);
        }
        let set_fleet = |stored: &mut Option<Fleet>| {
            *stored = Some(fleet);
            Ok::<_, Infallible>(())
        };
        assert!(file.change(set_fleet).is_ok());
        let mut members = Members::new(me);
        let mut admit = |n, token| {
            let granted = file.admit(&founder, node(n), token, &members);
            members.merge(me, granted);
            granted
        };
        let first = admit(3, tokens[1]).expect("a reader");
        assert_eq!(admit(3, tokens[1]), Ok(first), "so that taking it back takes all back");
        assert_eq!(admit(3, tokens[0]).map(|grant| grant.role), Ok(Some(Role::Member)));
        assert_eq!(admit(3, tokens[1]), Err(NotAdmitted::IsMember));
        let readers = file.read().as_ref().map(Fleet::readers);
        assert_eq!(readers, Some(BTreeSet::from([node(3)])));
    }

    #[test]
    fn the_invitations_of_an_expelled_node_end() {
        let founder = Identity::from_seed([0; 32]);
        let mut fleet = Fleet::new(founder.node(), [7; 32]);
        for n in [1, 2, 3] {
            fleet.invite(invitation(n, 9), 0);
            fleet.redeem(Token::from_bytes([n; 16]), node(n), 0).expect("it is valid");
        }
        let mut members = fleet.members(founder.node());
        let grants =
            [(1, None), (2, Some(Role::Member))].map(|(n, it)| members.sign(&founder, node(n), it));
        members.merge(founder.node(), grants);
        fleet.update(&Trust { me: founder.node(), members: Arc::new(members), lost_at: 5 });
        let left: Vec<_> =
            fleet.invitations.iter().map(|invitation| invitation.used_by[0]).collect();
        assert_eq!((left, fleet.lost_at), (vec![node(2), node(3)], 5), "node 3 is just joining");
        assert!(fleet.members(founder.node()).is_member(node(2)));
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
