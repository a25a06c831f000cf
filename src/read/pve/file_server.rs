//! Checks whether the server of an NFS or CIFS storage accepts connections. Proxmox VE does this
//! before every start that needs the storage, mounted or not, and fails with "storage '…' is not
//! online" (`PVE::Storage::activate_storage`).

use crate::base::reading::Failure;
use crate::facts::pve::guest::Guest;
use crate::facts::pve::our_snippet::ours;
use crate::facts::pve::start_requirements::OfflineFile;
use crate::read::pve::storage::{FileServer, StorageConfig};
use crate::sys::parallel::{AT_ONCE, for_each};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::mpsc;
use std::time::Duration;

/// The timeout for connecting to a server, and for resolving its name. It allows for one
/// retransmission of a lost packet.
const SERVER_TIMEOUT: Duration = Duration::from_millis(2500);

/// The servers probed so far, each with its error if it is offline.
#[derive(Default)]
pub struct FileServers(RefCell<BTreeMap<FileServer, Option<Failure>>>);

impl FileServers {
    /// Returns the guest's files on servers that are offline. Each server is asked once.
    pub fn offline_files(&self, storages: &StorageConfig, guest: &Guest) -> Vec<OfflineFile> {
        let own_script =
            guest.hookscript.as_deref().and_then(ours).and_then(|ours| ours.own_script);
        let scripts = guest.hookscript.iter().chain(&own_script);
        let scripts = scripts.map(|volid| ("hookscript".to_owned(), volid));
        let parts = guest.cicustom.iter().map(|(part, volid)| (format!("cicustom {part}"), volid));
        let drives = guest.isos.iter().chain(&guest.files).map(|(key, volid)| (key.clone(), volid));
        let offline = |(option, volid): (String, &String)| {
            let id = volid.split_once(':')?.0;
            // A storage that is disabled, or not on this node, has a finding of its own.
            let is_refused = guest.refusals.iter().any(|refusal| refusal.storage == id);
            let server = storages.others.get(id)?.server.as_ref().filter(|_| !is_refused)?;
            let mut asked = self.0.borrow_mut();
            let failure = asked.entry(server.clone()).or_insert_with(|| why_offline(server));
            Some(OfflineFile { option, volid: volid.clone(), failure: failure.clone()? })
        };
        drives.chain(scripts).chain(parts).filter_map(offline).collect()
    }
}

/// Returns the connection error, or `None` if any port accepts a connection or could not be probed.
fn why_offline(server: &FileServer) -> Option<Failure> {
    let hosts = resolve(&server.host)?;
    let on_port = |port: &u16| {
        let port = *port;
        hosts.iter().map(move |host| SocketAddr::new(host.ip(), port))
    };
    let tries = for_each(server.ports.iter().flat_map(on_port), AT_ONCE, refusal);
    let failures: Option<Vec<Failure>> = tries.into_iter().map(|it| it.ok().flatten()).collect();
    failures?.into_iter().next()
}

/// Returns why connecting to an address fails. Local errors are ignored, because they say nothing
/// about the server.
fn refusal(address: SocketAddr) -> Option<Failure> {
    use ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    let error = TcpStream::connect_timeout(&address, SERVER_TIMEOUT).err()?;
    let what = format!("connect to {address}");
    match error.kind() {
        TimedOut => Some(Failure::errno(what, libc::ETIMEDOUT)),
        ConnectionRefused | HostUnreachable | NetworkUnreachable => Some(Failure::io(what, &error)),
        _ => None,
    }
}

/// Resolves a host name. The resolver takes no timeout, so it runs in a thread that can be
/// abandoned.
fn resolve(host: &str) -> Option<Vec<SocketAddr>> {
    let (sender, receiver) = mpsc::channel();
    let host = host.to_owned();
    let look_up = move || drop(sender.send((host.as_str(), 0).to_socket_addrs()));
    std::thread::Builder::new().spawn(look_up).ok()?;
    Some(receiver.recv_timeout(SERVER_TIMEOUT).ok()?.ok()?.collect())
}
