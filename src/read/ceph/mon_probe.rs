//! Probes a Ceph daemon's address over TCP, without authenticating.
//!
//! A daemon announces its protocol as soon as it accepts a connection. With msgr1 it also sends its
//! own address; with msgr2, the address that it sees the client at. Either reveals port forwarding,
//! a proxy or NAT, which Ceph clients cannot get through. Layouts: `src/include/msgr.h`,
//! `src/msg/msg_types.h`, `ProtocolV2::_send_peer_banner`, `HelloFrame` of Ceph 16 to 20.

use crate::facts::ceph::mon_probe::{MonProbe, ProbeAnswer, Protocol, failure, spoken};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

/// The timeout for each step: name resolution, connecting, and the first bytes of the banner.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(700);
/// The number of banner bytes that identify the protocol.
const BANNER: usize = 8;
/// Our msgr2 banner. It advertises no features, so the daemon replies in the oldest frame format.
const BANNER_V2: &[u8; 26] = b"ceph v2\n\x10\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
/// The length of the rest of a msgr1 greeting up to the end of the address: the banner's last byte,
/// a type, a nonce, and the start of a `sockaddr_storage`.
const ADDRESS_V1: usize = 1 + 4 + 4 + 24;
/// What precedes each frame of msgr2 (`preamble_block_t`), in bytes.
const PREAMBLE: usize = 32;
/// What precedes the address in a greeting of msgr2: the daemon's kind, the encoding's marker and
/// versions, three lengths and a nonce.
const BEFORE_ADDRESS_V2: usize = 20;
const TAG_HELLO: u8 = 1;
/// No greeting is longer, in bytes.
const MAX_GREETING_BYTES: usize = 256;

/// Connects and reads the greeting. Waits up to `patience` each for the connection and for the
/// banner, and a third of that for the rest.
pub fn probe_monitor(address: SocketAddr, asked: Protocol, patience: Duration) -> MonProbe {
    let probe_with = |answer| MonProbe { address, asked, answer, goes_by: None, seen_as: None };
    let mut stream = match TcpStream::connect_timeout(&address, patience) {
        Ok(stream) => stream,
        Err(error) => return probe_with(ProbeAnswer::Failed(failure(address, &error))),
    };
    let _ = stream.set_read_timeout(Some(patience));
    let answer = spoken(&read_up_to(&mut stream, BANNER));
    let _ = stream.set_read_timeout(Some(patience / 3));
    let (goes_by, seen_as) = match answer {
        ProbeAnswer::Ceph(Protocol::V1) => {
            (address_of_v1(&read_up_to(&mut stream, ADDRESS_V1)), None)
        }
        ProbeAnswer::Ceph(_) => (None, address_in_greeting(&mut stream)),
        ProbeAnswer::Other | ProbeAnswer::Silence | ProbeAnswer::Failed(_) => (None, None),
    };
    let own = stream.local_addr().ok();
    MonProbe {
        goes_by: goes_by.filter(|goes_by| *goes_by != address),
        seen_as: seen_as.filter(|_| own.is_some() && seen_as != own),
        ..probe_with(answer)
    }
}

/// Reads up to `length` bytes.
fn read_up_to(stream: &mut impl Read, length: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    // What came before an error is kept.
    let _ = stream.take(length as u64).read_to_end(&mut bytes);
    bytes
}

fn address_of_v1(bytes: &[u8]) -> Option<SocketAddr> {
    socket_address(bytes.get(9..)?, u16::from_be_bytes).filter(|own| !own.ip().is_unspecified())
}

/// Greets a daemon whose banner was read, and returns the address in its own greeting.
fn address_in_greeting(stream: &mut (impl Read + Write)) -> Option<SocketAddr> {
    stream.write_all(BANNER_V2).ok()?;
    let features = u16::from_le_bytes(read_exactly(stream, 2)?.try_into().ok()?);
    read_exactly(stream, features.into())?;
    let preamble = read_exactly(stream, PREAMBLE)?;
    let [TAG_HELLO, _, length @ ..] = preamble.as_slice() else { return None };
    let length = u32::from_le_bytes(*length.first_chunk()?);
    let greeting = read_exactly(stream, usize::try_from(length).ok()?)?;
    socket_address(greeting.get(BEFORE_ADDRESS_V2..)?, u16::from_le_bytes)
}

fn read_exactly(stream: &mut impl Read, length: usize) -> Option<Vec<u8>> {
    let bytes = read_up_to(stream, Some(length).filter(|length| *length <= MAX_GREETING_BYTES)?);
    (bytes.len() == length).then_some(bytes)
}

/// A `sockaddr` as Ceph sends it; the protocols differ in the order of the family's bytes.
fn socket_address(bytes: &[u8], family: fn([u8; 2]) -> u16) -> Option<SocketAddr> {
    let (kind, rest) = bytes.split_first_chunk::<2>()?;
    let (port, rest) = rest.split_first_chunk::<2>()?;
    let ip: IpAddr = match i32::from(family(*kind)) {
        libc::AF_INET => <[u8; 4]>::try_from(rest.get(..4)?).ok()?.into(),
        libc::AF_INET6 => <[u8; 16]>::try_from(rest.get(4..20)?).ok()?.into(),
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes(*port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A daemon that says this, whatever it is told.
    struct Daemon<'a>(&'a [u8]);

    impl Read for Daemon<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
            self.0.read(buffer)
        }
    }

    impl Write for Daemon<'_> {
        fn write(&mut self, told: &[u8]) -> std::io::Result<usize> {
            Ok(told.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    /// The bytes are those of a monitor of Ceph 16.2.15.
    #[test]
    fn a_daemon_of_msgr2_says_from_where_it_sees_a_connection_come() {
        let features = [&[16, 0, 1][..], &[0; 15]].concat();
        let preamble = [&[1, 1, 36, 0, 0, 0, 8][..], &[0; 21], &[0x3f, 0xbd, 0x6b, 6]].concat();
        let greeting = b"\x01\x01\x01\x01\x1c\0\0\0\x02\0\0\0\0\0\0\0\
            \x10\0\0\0\x02\0\x9b\xc0\x7f\0\0\x01\0\0\0\0\0\0\0\0";
        let said = [&features[..], &preamble, greeting].concat();
        let expected = Some("127.0.0.1:39872".parse().unwrap());
        assert_eq!(address_in_greeting(&mut Daemon(&said)), expected);
        for length in 0..said.len() {
            assert_eq!(address_in_greeting(&mut Daemon(&said[..length])), None, "{length}");
        }
    }

    /// What a monitor of Ceph 16 sent at 127.0.0.1:6789, up to the end of its address.
    #[test]
    fn a_daemon_of_msgr1_says_by_which_address_it_goes() {
        let told = |address: &[u8]| [b"7", &[0_u8; 8][..], address].concat();
        let v4 = [&[0, 2, 0x1a, 0x85, 127, 0, 0, 1][..], &[0; 16]].concat();
        assert_eq!(address_of_v1(&told(&v4)), Some("127.0.0.1:6789".parse().unwrap()));
        let mut v6 = [0_u8; 24];
        (v6[1], v6[3], v6[8], v6[23]) = (10, 7, 0xfd, 1);
        assert_eq!(address_of_v1(&told(&v6)), Some("[fd00::1]:7".parse().unwrap()));
        assert_eq!(address_of_v1(&told(&[0, 2, 0x1a, 0x85, 0, 0, 0, 0])), None);
        assert_eq!(address_of_v1(b"7"), None);
    }
}
