//! Masks cephx keys and cloud-init passwords, so that they are never shown or stored.
//!
//! [`masked`] is for text that is only quoted, and masks whatever may be a secret. [`without_keys`]
//! is for all of our own output, which has names and commands too, and masks only what is a key.
//!
//! Ceph prints the key of a keyring that it cannot read: `error setting modifier for [client.x]
//! type=key val=AQ…: Malformed input` (`KeyRing::decode_plaintext`, on stderr of every tool; seen
//! on 16.2.15, 18.2.7 and 20.2.4). `ceph auth` prints keyrings (`key = AQ…`) and JSON
//! (`"key":"AQ…"`), and `mount` options `secret=AQ…`.

use regex::Regex;
use std::sync::LazyLock;

/// Patterns that match secrets. The first capture group is the text to keep before the mask.
static SECRETS: LazyLock<Vec<Regex>> = LazyLock::new(|| {
    // A character of base64, and its padding. Both may be escaped as in JSON or a URL.
    let digit = r"(?:[A-Za-z0-9+/]|\\+/|(?:%|\\+u00)2[BFbf])";
    let padding = r"(?:=|(?:%|\\+u00)3[Dd])*";
    // A key's header ends with the length of its secret, which is 16 or 32 bytes. That identifies
    // a key even if it has lost its beginning.
    let length_and_secret = format!("[BRhx]AA{digit}{{22}}|[CSiy]AA{digit}{{43}}");
    [
        &format!(r"(){digit}{{0,13}}(?:{length_and_secret})(?-u:\b){padding}"),
        // Proxmox VE's own warnings quote a line that it cannot parse, too.
        r#"((?i-u:cipassword)["']?[ \t]*[ \t:=][ \t]*).+"#,
        // Mask the rest of the line: in a malformed keyring, even the setting's name can be a key.
        r"(error setting modifier for \[[^\]\n]*\] ).*",
        r"(\bval *= *).*",
        r#"(\b(?:key|secret)(?:["']?\s*=|["']\s*:)\s*["']?)[^\s,;"'|]+"#,
        // A bare colon also follows a storage's name, in a volume ID and in messages.
        r#"(\b(?:key|secret)\s*:\s+["']?)[A-Za-z0-9+/]{16}[^\s,;"'|]*"#,
    ]
    .iter()
    .filter_map(|pattern| Regex::new(pattern).ok())
    .collect()
});

/// Half the length of the shortest key. Its secret begins after 16 characters.
const HALF_KEY: usize = 20;

/// Returns quoted text with everything masked that may be a secret, by its label or its form.
pub fn masked(text: &str) -> String {
    // A start that only quotes a name need not compile the patterns.
    if text.len() < HALF_KEY && !text.contains(['=', ':', ' ', '\t']) {
        return text.to_owned();
    }
    let mask = |text: String, secret: &Regex| secret.replace_all(&text, "${1}***").into_owned();
    without_keys(&SECRETS.iter().fold(text.to_owned(), mask))
}

/// Returns the text with its keys masked. A name that only begins like a key stays, and so does
/// JSON's syntax.
pub fn without_keys(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(begin) = rest.find(is_base64) {
        let (before, from_word) = rest.split_at(begin);
        let end = from_word.find(|c| !is_base64(c)).unwrap_or(from_word.len());
        let (word, after) = from_word.split_at(end);
        shown += before;
        rest = after;
        match find_key(word, after.starts_with('=')) {
            Some(at) => {
                shown += &word[..at];
                shown += "***";
                rest = after.trim_start_matches('=');
            }
            None => shown += word,
        }
    }
    shown + rest
}

pub fn has_key(text: &str) -> bool {
    without_keys(text) != text
}

fn is_base64(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '+' || c == '/'
}

/// Returns where a key begins in a word of base64: at its type, if the word also has a key's
/// padding or the `AA` with which the length in a key's header ends. Case does not count, because
/// some parsers keep their words in lower case.
fn find_key(word: &str, is_padded: bool) -> Option<usize> {
    word.as_bytes().windows(HALF_KEY).position(|half| {
        let lower = |at: usize| half[at].to_ascii_lowercase();
        let has_type = matches!([0, 1, 2].map(lower), [b'a', b'q' | b'g' | b'w', b'a'..=b'd']);
        let is_key = has_type && (is_padded || half[14..16].eq_ignore_ascii_case(b"AA"));
        is_key || is_encoded_twice(half) && word.len() >= SHORTEST_TWICE_ENCODED
    })
}

/// The length of the shortest key in Kubernetes' form, without its padding.
const SHORTEST_TWICE_ENCODED: usize = 54;

/// Whether a text begins like a key in Kubernetes' form, which is its base64 in base64.
fn is_encoded_twice(text: &[u8]) -> bool {
    matches!(text, [b'Q', b'V', b'F', b'B'..=b'E', ..] | [b'Q', b'W' | b'X', b'd', b'B'..=b'E', ..])
}

#[cfg(test)]
mod tests {
    use super::*;

    const AES: &str = "AQBaWlpaWlpaWhAApaWlpaWlpaWlpaWlpaWlpQ==";
    const AES256K: &str = "AgBaWlpaWlpaWiAApaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaWlpaU=";

    #[test]
    fn every_pattern_is_one() {
        assert_eq!(SECRETS.len(), 6);
    }

    /// The first as 16.2.15 and 20.2.4 print them.
    #[test]
    fn keys_are_masked_wherever_ceph_prints_them() {
        for (text, expected) in [
            (
                "-1 auth: error parsing file /k: error setting modifier for [client.a] type=key \
                    val=KEY: Malformed input [buffer:3]",
                "-1 auth: error parsing file /k: error setting modifier for [client.a] ***",
            ),
            (
                "error setting modifier for [client.a] type=key KEY val==: Malformed\nnext",
                "error setting modifier for [client.a] ***\nnext",
            ),
            ("type=pending key val=KEY x: Malformed input", "type=pending key val=***"),
            (
                "[client.a]\n\tkey = KEY\n\tpending key=KEY\n",
                "[client.a]\n\tkey = ***\n\tpending key=***\n",
            ),
            (
                r#"[{"entity":"client.a","key":"KEY","caps":{}}]"#,
                r#"[{"entity":"client.a","key":"***","caps":{}}]"#,
            ),
            ("name=a,secret=KEY,noshare", "name=a,secret=***,noshare"),
            ("added key KEY", "added key ***"),
            ("KEY", "***"),
            ("crypto_key_unarmor KEY", "crypto_key_unarmor ***"),
        ] {
            for key in [AES, AES256K] {
                assert_eq!(masked(&text.replace("KEY", key)), expected);
            }
        }
        assert_eq!(masked(&format!("key = {}!{}", &AES[..20], &AES[20..])), "key = ***");
        assert_eq!(masked(&format!("cut: {}", &AES[..25])), "cut: ***");
    }

    #[test]
    fn our_output_loses_its_keys_but_no_name() {
        for key in [AES, AES256K] {
            for form in [key, &key[..HALF_KEY], key.trim_end_matches('='), &key.to_lowercase()] {
                let text = r#"{"a":"ö/KEY","b":"\nKEY KEY"}"#;
                assert_eq!(without_keys(&text.replace("KEY", form)), text.replace("KEY", "***"));
            }
        }
        let without_a_character = AES.replacen('W', "", 1);
        assert_eq!(without_keys(&without_a_character), "***");
        for text in [
            "rbd rm AQBackupOfTheCustomersDatabase/AgAinstTheWallOfTheServerRoom",
            "/mnt/magazine/images/100/vm-100-disk-0.raw",
            r#"{"key": "scsi0", "options": "name=admin,key=client.admin"}"#,
            "secret:vm-100-disk-0",
            "",
        ] {
            assert_eq!(without_keys(text), text);
        }
    }

    #[test]
    fn a_key_in_the_form_of_kubernetes_is_masked() {
        let twice = "QVFCYVdscGFXbHBhV2hBQXBhV2xwYVdscGFXbHBhV2xwYVdscFE9PQ==";
        assert_eq!(without_keys(&format!("userKey: {twice}")), "userKey: ***");
        assert_eq!(masked(&format!("line 3: {twice}")), "line 3: ***");
    }

    #[test]
    fn a_damaged_key_is_masked_by_its_label() {
        assert_eq!(masked(&format!("key: {}", &AES[3..])), "key: ***");
        assert_eq!(masked(&format!(r#"{{"key": "{}"}}"#, &AES[3..])), r#"{"key": "***"}"#);
    }

    #[test]
    fn a_key_that_is_escaped_or_lacks_its_beginning_is_masked() {
        for key in [AES, AES256K] {
            let key = key.replace("lpa", "l/+");
            let escaped = |slash, plus, equals| {
                key.replace('/', slash).replace('+', plus).replace('=', equals)
            };
            for form in [
                &escaped(r"\/", "+", "="),
                &escaped(r"\\/", r"\u002B", r"\u003d"),
                &escaped("%2F", "%2b", "%3D"),
                &key[1..],
                key[5..].trim_end_matches('='),
            ] {
                assert_eq!(masked(&format!("CEPH='{form}' # a")), "CEPH='***' # a", "{form}");
            }
        }
    }

    #[test]
    fn a_password_of_cloud_init_is_masked_to_the_end_of_its_line() {
        for label in [" cipassword: ", "cipassword=", "CIPassword ", "cipassword : "] {
            assert_eq!(masked(&format!("{label}a b\nc")), format!("{label}***\nc"));
        }
    }

    #[test]
    fn all_else_stays() {
        for text in [
            "sshkeys: ssh-rsa%20AAAAB3NzaC1yc2EAAAADAQABAAABAQC7vbqajDhA0wLq0WmzpXo9kQe1Fz%20a",
            "scsi0 is ceph-secret:vm-1-disk-0",
            "secret:iso/WindowsServerInstaller.iso",
            "storage ceph-key: connection refused",
            "local:iso/AgDataCollectorInstaller.iso",
            "rbd: failed to add secret 'client.admin' to kernel",
            "rbd -p rbd --keyring=/etc/pve/priv/ceph/a.keyring -n client.admin map vm-1-disk-0",
            "auth: unable to find a keyring on /etc/ceph/ceph.client.admin.keyring: (2) No such \
                file or directory",
            "interval=5 monkey=3; ABACUS and AQUARIUM are words",
            "rbd: map failed: (22) Invalid argument",
            "",
        ] {
            assert_eq!(masked(text), text);
        }
    }
}
