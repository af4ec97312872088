//! What a node keeps of its fleet, in the file `fleet` of its data directory: who is in it, the
//! secret that opens connections, and the invitations that this node made. Who is in the fleet
//! follows from grants. A grant is what one member says about the role of another node.
//!
//! A node without the file is alone. The file has a version byte and the postcard form of
//! [`Fleet`], and only its owner can read it. Invariant: the file is replaced as a whole, and the
//! use of an invitation is in it before anybody is let in.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, Write};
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
/// With so many grants a fleet takes no more members. The others are for taking roles back.
const FULL: usize = MAX_GRANTS - 240;

/// Why a node does not know its fleet.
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
    /// See [`Trust::lost_at`].
    pub(super) lost_at: u64,
    pub(super) grants: Vec<Grant>,
    pub(super) invitations: Vec<Invited>,
}

/// An invitation that this node made.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Invited {
    pub(super) token: Token,
    pub(super) role: Role,
    /// How many nodes may use it.
    pub(super) uses: u32,
    /// In microseconds since 1970.
    pub(super) expires: u64,
    /// The nodes that used it. Each may use it again, since the answer may have been lost.
    pub(super) used_by: Vec<NodeId>,
}

impl Invited {
    fn is_used_up(&self) -> bool {
        self.used_by.len() >= self.uses as usize
    }
}

impl Fleet {
    /// A fleet of which only the founder is known.
    pub(super) fn new(founder: NodeId, secret: [u8; 32]) -> Self {
        Self { founder, secret, lost_at: 0, grants: Vec::new(), invitations: Vec::new() }
    }

    pub(super) fn members(&self, me: NodeId) -> Members {
        let mut members = Members::new(self.founder);
        members.merge(me, self.grants.iter().copied());
        members
    }

    /// Adds an invitation, and forgets expired ones. Returns whether there is room for it.
    pub(super) fn invite(&mut self, invited: Invited, now: u64) -> bool {
        // The readers that this node let in are known only from their invitations, so these stay.
        let has_readers = |it: &Invited| it.role == Role::Reader && !it.used_by.is_empty();
        self.invitations.retain(|other| now < other.expires || has_readers(other));
        if self.invitations.len() >= MAX_INVITATIONS {
            self.invitations.retain(|other| now < other.expires && !other.is_used_up());
        }
        let has_room = self.invitations.len() < MAX_INVITATIONS;
        if has_room {
            self.invitations.push(invited);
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
        let invited = self.invitations.iter_mut().find(|invited| invited.token == token);
        let invited = invited.ok_or(NotAdmitted::Unknown)?;
        if now >= invited.expires {
            return Err(NotAdmitted::Expired);
        }
        if !invited.used_by.contains(&guest) {
            if invited.is_used_up() {
                return Err(NotAdmitted::UsedUp);
            }
            invited.used_by.push(guest);
        }
        Ok(invited.role)
    }

    /// The readers that this node invited.
    pub(super) fn readers(&self) -> BTreeSet<NodeId> {
        let invited = self.invitations.iter().filter(|invited| invited.role == Role::Reader);
        invited.flat_map(|invited| invited.used_by.iter().copied()).collect()
    }

    /// Whether a node used one of these invitations.
    pub(super) fn has_invited(&self, guest: NodeId) -> bool {
        self.invitations.iter().any(|invited| invited.used_by.contains(&guest))
    }

    /// Takes over what the node knows of the members. Ends invitations that were used by nodes that
    /// are now expelled: such a node could use the invitation again, or pass it on.
    pub(super) fn update(&mut self, trust: &Trust) {
        if trust.members.founder() != self.founder {
            return;
        }
        self.lost_at = trust.lost_at;
        self.grants = trust.members.grants(trust.me).copied().collect();
        // A guest that has no role yet may just be joining.
        let taken_back = self.grants.iter().filter(|grant| grant.role.is_none());
        let expelled: BTreeSet<NodeId> = taken_back
            .map(|grant| grant.node)
            .filter(|node| trust.members.role(*node).is_none())
            .collect();
        let brought_in = |invited: &Invited| invited.used_by.iter().any(|it| expelled.contains(it));
        self.invitations.retain(|invited| !brought_in(invited));
    }
}

/// The file, and what it holds. `None` while the node is alone.
pub(super) struct FleetFile {
    /// `None` for a node in memory.
    path: Option<PathBuf>,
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

    /// Changes what is known, and the file. After an error nothing has changed. Blocks.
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
        let take_over = |kept: &mut Option<Fleet>| {
            if let (Some(fleet), Some(trust)) = (kept, trust()) {
                fleet.update(&trust);
            }
            Ok::<_, Infallible>(())
        };
        if let Err(error) = self.change(take_over) {
            warn!(%error, "the members of the fleet cannot be recorded");
        }
    }

    /// Lets a node in that shows this token: counts the use of the invitation, and signs a grant.
    /// Blocks.
    pub(super) fn admit(
        &self,
        signer: &dyn Signer,
        guest: NodeId,
        token: Token,
        members: &Members,
    ) -> Result<Grant, NotAdmitted> {
        let redeem_and_sign = |kept: &mut Option<Fleet>| {
            let fleet = kept.as_mut().ok_or(NotAdmitted::Unknown)?;
            let role = fleet.redeem(token, guest, unix_micros())?;
            if let Some(known) = members.current_grant(signer.node(), guest, role) {
                // With a second grant the node would stay in after the first one is taken back.
                return Ok(*known);
            }
            if role == Role::Reader && members.is_member(guest) {
                return Err(NotAdmitted::IsMember);
            }
            if role == Role::Member && members.grants(signer.node()).count() >= FULL {
                return Err(NotAdmitted::Full);
            }
            let grant = members.sign(signer, guest, Some(role));
            let mut after = members.clone();
            after.merge(signer.node(), [grant]);
            // The founder may have shut out the guest, or this node.
            after.role(guest).map(|_| grant).ok_or(NotAdmitted::NoRole)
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
    let unfinished = path.with_extension("unfinished");
    let mut file =
        private_files::options().write(true).create(true).truncate(true).open(&unfinished)?;
    file.write_all(&bytes)?;
    file.sync_all()?;
    fs::rename(&unfinished, path)?;
    path.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::identity::{Identity, Signer};

    fn node(n: u8) -> NodeId {
        Identity::from_seed([n; 32]).node()
    }

    fn invited(n: u8, uses: u32) -> Invited {
        let token = Token::from_bytes([n; 16]);
        Invited { token, role: Role::Member, uses, expires: 100, used_by: Vec::new() }
    }

    #[test]
    fn an_invitation_counts_nodes_and_ends_in_time() {
        let (mut fleet, token) = (Fleet::new(node(0), [7; 32]), Token::from_bytes([1; 16]));
        assert!(fleet.invite(invited(1, 2), 0));
        assert_eq!(fleet.redeem(Token::from_bytes([2; 16]), node(1), 0), Err(NotAdmitted::Unknown));
        for guest in [1, 1, 2, 1] {
            assert_eq!(fleet.redeem(token, node(guest), 99), Ok(Role::Member));
        }
        assert_eq!(fleet.redeem(token, node(3), 99), Err(NotAdmitted::UsedUp));
        assert_eq!(fleet.redeem(token, node(1), 100), Err(NotAdmitted::Expired));
        for n in 2..=64 {
            assert!(fleet.invite(invited(n, 1), 0));
        }
        assert!(fleet.invite(invited(65, 1), 0), "the first one is used up");
        assert!(!fleet.invite(invited(66, 1), 0));
        assert!(fleet.invite(invited(66, 1), 100), "the others have expired");
    }

    #[test]
    fn a_guest_gets_one_grant_and_a_member_does_not_become_a_reader() {
        let founder = Identity::from_seed([0; 32]);
        let (file, me) = (FleetFile::open(None).expect("in memory"), founder.node());
        let mut fleet = Fleet::new(me, [7; 32]);
        let (member, reader) = (invited(1, 9), Invited { role: Role::Reader, ..invited(2, 9) });
        let tokens = [member.token, reader.token];
        for invited in [member, reader] {
            fleet.invite(Invited { expires: u64::MAX, ..invited }, 0);
        }
        let found = |kept: &mut Option<Fleet>| {
            *kept = Some(fleet);
            Ok::<_, Infallible>(())
        };
        assert!(file.change(found).is_ok());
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
            fleet.invite(invited(n, 9), 0);
            fleet.redeem(Token::from_bytes([n; 16]), node(n), 0).expect("it is valid");
        }
        let mut members = fleet.members(founder.node());
        let grants =
            [(1, None), (2, Some(Role::Member))].map(|(n, it)| members.sign(&founder, node(n), it));
        members.merge(founder.node(), grants);
        fleet.update(&Trust { me: founder.node(), members: Arc::new(members), lost_at: 5 });
        let left: Vec<_> = fleet.invitations.iter().map(|invited| invited.used_by[0]).collect();
        assert_eq!((left, fleet.lost_at), (vec![node(2), node(3)], 5), "node 3 is just joining");
        assert!(fleet.members(founder.node()).is_member(node(2)));
    }

    #[test]
    fn the_file_is_private_and_whole_or_refused() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let open = || FleetFile::open(Some(folder.path()));
        let file = open().expect("there is none");
        assert!(file.read().is_none());
        let fleet = Fleet::new(node(0), [7; 32]);
        let found = |kept: &mut Option<Fleet>| {
            *kept = Some(fleet.clone());
            Ok::<_, Infallible>(())
        };
        assert!(file.change(found).is_ok());
        assert!(open().expect("it is whole").read().as_ref() == Some(&fleet));
        let path = folder.path().join(FILE);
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
