//! A stand-in for a VM's QEMU, for answers and failures that a real one does not give on demand.

use crate::sys::procfs::stat_text;
use crate::sys::root::Root;
use crate::testing::put;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex};

#[derive(Clone, Default)]
pub struct FakeQemu {
    /// The replies to each command, in order. The last one is repeated.
    replies: Arc<Mutex<BTreeMap<String, Vec<Value>>>>,
    requests: Arc<Mutex<Vec<Value>>>,
}

impl FakeQemu {
    /// Makes the VM run as process 4711. It has neither drives nor jobs, and accepts every change.
    pub fn start(root: &Root, vmid: u32) -> Self {
        let pid_file = format!("/var/run/qemu-server/{vmid}.pid");
        put(root, &pid_file, "4711\n");
        put(root, "/proc/4711/cmdline", format!("kvm\0-id\0{vmid}\0-pidfile\0{pid_file}\0"));
        put(root, "/proc/4711/stat", stat_text('S', 1, 30, 900));
        let qemu = Self::default();
        qemu.answer("query-version", [json!({ "qemu": { "major": 10, "minor": 0, "micro": 2 } })]);
        qemu.answer("query-status", [json!({ "status": "running" })]);
        qemu.answer("x-debug-query-block-graph", [json!({ "nodes": [], "edges": [] })]);
        for command in ["query-block", "query-blockstats", "query-jobs"] {
            qemu.answer(command, [json!([])]);
        }
        let socket = UnixListener::bind(root.path(pid_file).with_extension("qmp")).unwrap();
        let server = qemu.clone();
        std::thread::spawn(move || {
            for stream in socket.incoming() {
                // A client may hang up at any time.
                let _ = server.serve(&stream.unwrap());
            }
        });
        qemu
    }

    pub fn answer(&self, command: &str, answers: impl IntoIterator<Item = Value>) {
        let replies = answers.into_iter().map(|answer| json!({ "return": answer }));
        self.replies.lock().unwrap().insert(command.to_owned(), replies.collect());
    }

    pub fn refuse(&self, command: &str, why: &str) {
        let reply = json!({ "error": { "class": "GenericError", "desc": why } });
        self.replies.lock().unwrap().insert(command.to_owned(), vec![reply]);
    }

    /// Returns the arguments of each request with this command.
    pub fn received(&self, command: &str) -> Vec<Value> {
        let requests = self.requests.lock().unwrap();
        let matching = requests.iter().filter(|request| request["execute"] == command);
        matching.map(|request| request["arguments"].clone()).collect()
    }

    fn serve(&self, mut stream: &UnixStream) -> std::io::Result<()> {
        stream.write_all(b"{\"QMP\": {}}\r\n")?;
        for line in BufReader::new(stream).lines() {
            let request: Value = serde_json::from_str(&line?).unwrap();
            let reply =
                match self.replies.lock().unwrap().get_mut(request["execute"].as_str().unwrap()) {
                    Some(replies) if replies.len() > 1 => replies.remove(0),
                    Some(replies) => replies[0].clone(),
                    None => json!({ "return": {} }),
                };
            self.requests.lock().unwrap().push(request);
            stream.write_all(format!("{reply}\r\n").as_bytes())?;
        }
        Ok(())
    }
}
