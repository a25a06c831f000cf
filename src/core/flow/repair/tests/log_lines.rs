//! The lines in the system's log from which an administrator learns why a start took so long.

use super::*;
use log::{LevelFilter, Log, Metadata, Record};

thread_local! {
    static LINES: RefCell<Vec<String>> = RefCell::default();
}

/// Keeps the loop's lines for the test that has caused them.
struct ThreadLog;

impl Log for ThreadLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().ends_with("flow::repair")
    }

    fn log(&self, record: &Record<'_>) {
        if self.enabled(record.metadata()) {
            LINES.with_borrow_mut(|lines| lines.push(record.args().to_string()));
        }
    }

    fn flush(&self) {}
}

#[test]
fn the_log_says_what_a_start_has_waited_for_and_for_how_long() {
    log::set_logger(&ThreadLog).unwrap();
    log::set_max_level(LevelFilter::Info);
    let lines_of = |survey| {
        let world = Scripted::always(survey);
        world.sleep(seconds(7));
        world.repair(&before_start());
        LINES.take()
    };
    assert_eq!(
        lines_of(sample_survey()),
        ["guest 516: the check ends as ready after 0.0 s: there is nothing to wait for"]
    );
    let [wait, end] = &lines_of(watched())[..] else { panic!("not two lines") };
    assert!(wait.starts_with("guest 516: waiting up to 40 s for "), "{wait}");
    assert!(end.starts_with("guest 516: the check ends as refused after 40.0 s: "), "{end}");
    assert!([wait, end].iter().all(|line| line.ends_with(" [in-use-elsewhere]")), "{wait} {end}");
}
