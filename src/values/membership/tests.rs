//! Who is a member after which grants, also with hostile signers.

use proptest::prelude::*;

use super::*;
use crate::identity::{Ed25519, Identity};

fn node(n: u16) -> NodeId {
    let mut bytes = [0; 32];
    bytes[..2].copy_from_slice(&n.to_be_bytes());
    NodeId::from_bytes(bytes)
}

/// A grant without a valid signature. [`Members::merge`] does not check that.
fn grant(by: u16, about: u16, version: u32, role: Option<Role>) -> Grant {
    let signature = Signature::from_bytes([0; 64]);
    Grant { by: node(by), node: node(about), version, role, signature }
}

/// The fleet of node 0, as node 9 knows it.
fn fleet(grants: impl IntoIterator<Item = Grant>) -> Members {
    let mut members = Members::new(node(0));
    members.merge(node(9), grants);
    members
}

const MEMBER: Option<Role> = Some(Role::Member);
const READER: Option<Role> = Some(Role::Reader);

fn any_grant(by: std::ops::Range<u16>) -> impl Strategy<Value = Grant> {
    let role = prop_oneof![Just(None), Just(MEMBER), Just(READER)];
    (by, 0..8_u16, 1..4_u32, role)
        .prop_map(|(by, about, version, role)| grant(by, about, version, role))
}

proptest! {
    #[test]
    fn the_order_of_grants_does_not_matter(
        grants in proptest::collection::vec(any_grant(0..8), 0..40),
        split in 0..40_usize,
    ) {
        let (all, split) = (fleet(grants.clone()), split.min(grants.len()));
        let mut other = fleet(grants[split..].iter().rev().copied());
        other.merge(node(9), grants[..split].iter().copied());
        prop_assert!(!other.merge(node(9), grants));
        prop_assert_eq!((&all.admissions, all.digest), (&other.admissions, other.digest));
    }

    #[test]
    fn whom_the_founder_shuts_out_changes_nothing_with_puppets(
        honest in proptest::collection::vec(any_grant(0..4), 0..20),
        bad in proptest::collection::vec(any_grant(4..8), 0..40),
    ) {
        // Nobody else vouches for node 4 and its puppets 5 to 7.
        let honest: Vec<_> = honest.into_iter().filter(|grant| grant.node < node(4)).collect();
        let mut members = fleet(honest);
        members.merge(node(9), [grant(0, 4, 5, None)]);
        let before = members.admissions.clone();
        members.merge(node(9), bad);
        prop_assert_eq!(members.admissions, before);
    }

    #[test]
    fn a_bad_member_removes_nobody_who_is_in_without_it(
        honest in proptest::collection::vec(any_grant(0..4), 0..30),
        bad in proptest::collection::vec(any_grant(4..8), 0..40),
    ) {
        let mut members = fleet(honest);
        let before = members.clone();
        members.merge(node(9), [grant(0, 4, 5, MEMBER)]);
        members.merge(node(9), bad);
        let stays = |(node, known): (NodeId, Admission)| {
            known.role == Role::Reader || members.is_member(node)
        };
        prop_assert!(before.admissions().all(stays));
    }
}

#[test]
fn a_node_is_in_as_long_as_a_member_vouches_for_it() {
    // 0 invited 1, 1 invited 2, and 2 invited 3.
    let mut members =
        fleet([grant(2, 3, 1, MEMBER), grant(1, 2, 1, MEMBER), grant(0, 1, 1, MEMBER)]);
    assert!(members.is_member(node(3)) && !members.is_member(node(4)));
    members.merge(node(9), [grant(1, 2, 2, None)]);
    assert_eq!([1, 2, 3].map(|n| members.is_member(node(n))), [true, false, false]);
    assert!(members.merge(node(9), [grant(1, 2, 3, MEMBER)]));
    assert!(members.is_member(node(3)), "invited again, with all that it invited");
    members.merge(node(9), [grant(0, 2, 1, None), grant(1, 2, 4, MEMBER)]);
    assert!(!members.is_member(node(2)), "the founder shut it out");
}

#[test]
fn a_reader_is_no_member_and_shows_its_own_grant() {
    let mut members = fleet([grant(0, 1, 1, MEMBER), grant(1, 2, 1, READER)]);
    let digest = members.digest();
    assert_eq!(members.role(node(2)), READER);
    assert!(members.grants(node(9)).all(|grant| grant.node != node(2)));
    assert_eq!(members.grants(node(2)).count(), 2);
    members.merge(node(9), [grant(2, 3, 1, MEMBER)]);
    assert_eq!((members.role(node(3)), members.digest()), (None, digest));
    members.forget_reader(node(2));
    assert_eq!(members.role(node(2)), None);
    // Its inviter has forgotten it, too, and takes back the first version.
    members.merge(node(9), [grant(1, 2, 1, None), grant(1, 2, 1, READER)]);
    assert_eq!(members.role(node(2)), None);
}

#[test]
fn a_flood_displaces_no_other_signer_and_no_own_grant() {
    let honest = [(0, 1), (1, 9), (9, 8), (8, 6)].map(|(by, node)| grant(by, node, 1, MEMBER));
    let mut members = fleet(honest);
    members.merge(node(9), [grant(1, 7, 1, MEMBER)]);
    let many = u16::try_from(MAX_GRANTS).expect("few") + 100;
    members.merge(node(9), (100..many + 100).map(|n| grant(7, n, 1, MEMBER)));
    assert_eq!(members.grants.len(), MAX_GRANTS);
    assert!([0, 1, 6, 7, 8, 9].into_iter().all(|n| members.is_member(node(n))));
    members.merge(node(9), [grant(1, 7, 2, None)]);
    assert_eq!(members.admissions().count(), 5, "its author was taken back");
}

#[test]
fn a_grant_holds_for_one_fleet_and_has_golden_bytes() {
    let (founder, guest) = (Identity::from_seed([1; 32]), Identity::from_seed([2; 32]));
    let mut members = Members::new(founder.node());
    let grant = members.sign(&founder, guest.node(), MEMBER);
    assert!(grant.verify(founder.node(), &Ed25519));
    assert!(!grant.verify(guest.node(), &Ed25519));
    let bytes = postcard::to_vec(&grant).expect("plain data");
    let (names, rest) = bytes.split_at(64);
    assert_eq!(*names, [*founder.node().as_bytes(), *guest.node().as_bytes()].concat());
    assert_eq!(rest[..7], [1, 1, 1, 145, 54, 147, 102]);
    assert_eq!(members.check(vec![grant], &Ed25519), Ok(vec![grant]));
    members.merge(node(9), [grant]);
    assert_eq!(members.check(vec![grant], &Ed25519), Ok(vec![]), "it is no news");
    let taken_back = members.sign(&founder, guest.node(), None);
    assert_eq!(taken_back.version, 2);
    let forged = Grant { version: 3, ..taken_back };
    assert_eq!(members.check(vec![taken_back, forged], &Ed25519), Err(ForgedGrant));
    let by_a_stranger = Members::new(founder.node()).sign(&guest, node(3), MEMBER);
    members.merge(node(9), [taken_back]);
    assert_eq!(members.check(vec![by_a_stranger], &Ed25519), Ok(vec![]));
}
