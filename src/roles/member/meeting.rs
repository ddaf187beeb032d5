//! Lends the cluster port to a member that has to wait for others to learn its cluster ([`braid_member::meeting`]). After that, the port is
//! served again with everything else.

use std::time::Duration;

use anyhow::{Result, anyhow};
use braid_member::cluster::{Listed, Membership};
use braid_member::folder::Folder;
use braid_member::folder::identity::Role;
use braid_member::{Settings, discovery};
use braid_proto::url::Url;
use tonic::service::Routes;

use super::registry_client;
use crate::args::groups::MemberArgs;
use crate::listen::Ports;
use crate::roles::description::OwnDescription;
use crate::roles::process::Process;
use crate::stop::Stop;

/// Time for running requests to finish when the cluster port changes over.
const GRACE: Duration = Duration::from_millis(50);

/// A member that has determined its cluster. Its folder has been updated.
pub struct Settled {
    /// Its cluster.
    pub membership: Membership,
    /// Its cluster ports, which are not being served yet.
    pub ports: Ports,
}

/// Adds the members that the flags do not list. `None` if the process should stop.
pub async fn discover(
    listed: Listed,
    args: &MemberArgs,
    role: Role,
    folder: &Folder,
    stop: &Stop,
) -> Result<Option<Listed>> {
    let settings = args.settings();
    let register = async |token: &str, me: &(String, Url)| registry_client::meet(&args.discovery, token, me).await;
    tokio::select! {
        biased;
        found = discovery::complete(listed, &settings, role, folder, register) => found.map(Some),
        () = stop.wanted() => Ok(None),
    }
}

/// Determines which member of which cluster the process is, however long that takes. `None` if the process should stop.
pub async fn settle(
    settings: &Settings,
    role: Role,
    listed: &Listed,
    folder: &mut Folder,
    ports: Ports,
    process: &Process,
) -> Result<Option<Settled>> {
    let tls = ports.tls();
    let (stop, wish) = Stop::by_hand();
    let (mut unused, mut serving) = (Some(ports), None);
    let serve = async |routes: Routes| -> Result<()> {
        let routes = routes.add_service(OwnDescription::server(&process.describe, Default::default()));
        let ports = unused.take().expect("this is called once");
        let task = serving.insert(tokio::spawn(ports.serve(process.with_pages(routes), wish, GRACE)));
        tokio::select! {
            () = process.stop.wanted() => Ok(()),
            ended = task => {
                ended??;
                Err(anyhow!("the cluster port is no longer served"))
            }
        }
    };
    let settled = braid_member::meeting::settle(settings, role, listed, folder, serve).await?;
    let Some(membership) = settled else { return Ok(None) };
    stop.send_replace(true);
    if let Some(task) = serving {
        task.await??;
    }
    let ports = match unused {
        Some(ports) => ports,
        None => Ports::bind("--listen-peer-urls", &settings.listen_peer_urls, tls).await?,
    };
    Ok(Some(Settled { membership, ports }))
}
