//! `evalmesh peers expel`, `promote` and `demote`, `evalmesh invite list` and `revoke`, and
//! `evalmesh leave`.

use std::fmt::Write;
use std::time::Duration;

use serde_json::json;

use crate::cli::bucket;
use crate::cli::names::{Names, roughly};
use crate::cli::node_args::{NodeArgs, running_node};
use crate::cli::output::new_table;
use crate::cli::{DataDir, Failure, Format, exit, hand_over, note, print_text, runtime};
use crate::client::Host;
use crate::id::NodeId;
use crate::membership::Role;
use crate::node::control::ClientError;
use crate::node::control::calls::{self, Refusable};
use crate::node::fleet::calls::{FleetRefusal, OpenInvitation};
use crate::node::fleet::machines::Machine;
use crate::node::status::Expelled;
use crate::node::unix_micros;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct NodeChoice {
    /// The machine's name, its id, or the start of its id.
    node: String,
    #[command(flatten)]
    data: DataDir,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ExpelArgs {
    #[command(flatten)]
    whom: NodeChoice,
    /// Change nothing: only show who would go.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ListArgs {
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct RevokeArgs {
    /// Its id, as `evalmesh invite list` shows it, or its whole line.
    invitation: String,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct LeaveArgs {
    /// Leave even if the fleet then has no administrator.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    node: NodeArgs,
}

/// Makes a call. A refusal is an error.
pub(super) async fn call<T>(node: &Host, call: Refusable<T>) -> Result<T, Failure> {
    node.call(call).await?.map_err(|refusal| refused(&refusal))
}

fn refused(refusal: &FleetRefusal) -> Failure {
    let hint = match refusal {
        FleetRefusal::NoFleet => "`evalmesh invite` founds one, and `evalmesh join` joins one",
        FleetRefusal::NotFounder(_) => "run it there; `evalmesh peers --all` shows the founder",
        FleetRefusal::NotEligible(_) => "`evalmesh peers --all` shows the members",
        FleetRefusal::LastAdministrator => {
            "name another one with `evalmesh peers promote`, or use --force"
        }
        FleetRefusal::UnknownInvitation | FleetRefusal::AmbiguousInvitation => {
            "run `evalmesh invite list` on the machine that made it"
        }
    };
    let code = if *refusal == FleetRefusal::NoFleet { exit::NO_FLEET } else { exit::NOT_ALLOWED };
    Failure::new(code, refusal.to_string(), hint)
}

/// Makes a call to the node, which is started if necessary.
fn call_node<T>(node: &NodeArgs, what: Refusable<T>) -> Result<T, Failure> {
    runtime()?.block_on(async { call(&super::connect(node).await?, what).await })
}

pub(in crate::cli) fn expel(args: &ExpelArgs) -> Result<u8, Failure> {
    let directory = args.whom.data.resolve()?;
    let (whom, is_dry_run) = (&args.whom.node, args.dry_run);
    let (expelled, doubtful, names) = runtime()?.block_on(async {
        let node = running_node(&directory).await?;
        let names = Names::ask(&node).await?;
        let has_bucket = bucket::is_in_use(&node).await;
        let response = node.call(calls::expel_by_name(whom.clone(), is_dry_run)).await;
        let (expelled, doubtful) = match response {
            Err(ClientError::OtherVersion { .. }) if !is_dry_run => {
                (node.call(calls::expel(whom.clone())).await?, Vec::new())
            }
            response => response?.map_err(|refusal| refused(&refusal))?,
        };
        if has_bucket && !is_dry_run {
            bucket::note_removal(&node).await;
        }
        Ok::<_, Failure>((expelled, doubtful, names))
    })?;
    // A node stays in the fleet as long as one member that invited it does.
    if !expelled.vouched_by.is_empty() {
        let inviters: Vec<_> = expelled.vouched_by.iter().map(|by| names.label(*by)).collect();
        let (node, inviters) = (names.label(expelled.node), inviters.join(", "));
        return Err(Failure::new(
            exit::NOT_ALLOWED,
            format!("{node} stays in the fleet, since it was also invited by {inviters}"),
            "run `evalmesh peers expel` there too, or on an administrator",
        ));
    }
    note!("{}", expulsion_text(&expelled, &doubtful, &names, is_dry_run));
    Ok(exit::OK)
}

/// `doubtful` are the nodes that may be too old to obey.
fn expulsion_text(
    expelled: &Expelled,
    doubtful: &[Machine],
    names: &Names,
    is_dry_run: bool,
) -> String {
    let verb = if is_dry_run { "would expel" } else { "expelled" };
    let mut text = format!("{verb} {}", names.describe(expelled.node));
    let of = |is_old| doubtful.iter().filter(move |it| it.is_old == is_old).map(|it| it.node);
    let lists: [(_, Vec<NodeId>); 3] = [
        ("and those that depend on its invitations", expelled.with_it.clone()),
        ("too old to obey this administrator, so they go on trusting it", of(true).collect()),
        ("never connected with this node, so they may be too old to obey it", of(false).collect()),
    ];
    // Writing to a string cannot fail.
    for (title, nodes) in lists.iter().filter(|(_, nodes)| !nodes.is_empty()) {
        let _ = write!(text, "\n{title}:");
        for node in nodes {
            let _ = write!(text, "\n  {}", names.describe(*node));
        }
    }
    if !doubtful.is_empty() {
        let _ = write!(text, "\nupgrade them, or expel {} on the founder too", expelled.node);
    }
    text
}

pub(in crate::cli) fn set_administrator(args: &NodeChoice, is_one: bool) -> Result<u8, Failure> {
    let directory = args.data.resolve()?;
    let (node, names) = runtime()?.block_on(async {
        let host = running_node(&directory).await?;
        let has_bucket = bucket::is_in_use(&host).await;
        let changed = call(&host, calls::set_administrator(args.node.clone(), is_one)).await?;
        if has_bucket && !is_one {
            bucket::note_removal(&host).await;
        }
        Ok::<_, Failure>((changed, Names::ask(&host).await?))
    })?;
    note!("{} is {} administrator", names.label(node), if is_one { "an" } else { "no" });
    if is_one && names.machine(node).is_some_and(|machine| machine.is_old) {
        note!("it is too old to act as one; upgrade it");
    }
    Ok(exit::OK)
}

pub(super) fn list(args: &ListArgs) -> Result<u8, Failure> {
    let (open, labels) = runtime()?.block_on(async {
        let node = super::connect(&args.node).await?;
        let labels = node.call_if_known(calls::labels()).await?.unwrap_or_default();
        Ok::<_, Failure>((call(&node, calls::invitations()).await?, labels.of_invitations))
    })?;
    let mut table = new_table(["invitation", "admits", "used", "expires in"]);
    let mut lines = String::new();
    for OpenInvitation { id, role, member_for, used, uses, expires } in open {
        let role = if role == Role::Reader { "reader" } else { "member" };
        let admits = member_for.map_or_default(|time| format!(" for {}", roughly(time)));
        let label = labels.get(&id);
        let admits = admits + &label.map_or_default(|it| format!(", label {it}"));
        let left = roughly(Duration::from_micros(expires.saturating_sub(unix_micros())));
        table.add_row([id.short(), format!("{role}{admits}"), format!("{used} of {uses}"), left]);
        let object = json!({
            "id": id.short(),
            "role": role,
            "label": label,
            "member_for_s": member_for.map(|time| time.as_secs()),
            "used": used,
            "uses": uses,
            "expires_at_us": expires,
        });
        // Writing to a string cannot fail.
        let _ = writeln!(lines, "{object}");
    }
    print_text(&if args.format == Format::Json { lines } else { format!("{table}\n") })?;
    Ok(exit::OK)
}

pub(super) fn revoke(args: &RevokeArgs) -> Result<u8, Failure> {
    let id = call_node(&args.node, calls::revoke(args.invitation.clone()))?;
    note!("revoked {}; machines that have joined with it stay in the fleet", id.short());
    Ok(exit::OK)
}

pub(in crate::cli) fn leave(args: &LeaveArgs) -> Result<u8, Failure> {
    runtime()?.block_on(async {
        hand_over::on_stderr(&super::connect(&args.node).await?, hand_over::LIMIT).await;
        Ok::<_, Failure>(())
    })?;
    let is_heard = call_node(&args.node, calls::leave(args.force))?;
    note!("left the fleet");
    if !is_heard {
        note!("no member was reached, so they still list this node; expel it there");
    }
    Ok(exit::OK)
}
