//! The cases of tests/postgresql/failovers.py and the guide, which `.ci/run` runs. They need
//! Debian's `postgresql` and `python3-psycopg2`, and the binary `outrigger` of the same build:
//! `cargo test --workspace --test real_servers -- --ignored`.

use std::path::Path;
use std::process::Command;

fn passes(script: &str, case: &str) -> std::io::Result<()> {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/postgresql");
    let programs = Path::new(env!("CARGO_BIN_EXE_outrigger-pg")).with_file_name("");
    let mut python = Command::new("/usr/bin/python3");
    python.arg("-B").arg(scripts.join(script)).arg(case).env("OUTRIGGER_BIN", programs);
    let output = python.output()?;
    let printed = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&printed));
    Ok(())
}

macro_rules! cases {
    ($script:literal: $($case:ident)*) => {$(
        #[test]
        #[ignore = "needs PostgreSQL"]
        fn $case() -> std::io::Result<()> {
            passes($script, stringify!($case))
        }
    )*};
}

cases! { "failovers.py":
    a_base_backup_and_the_group_have_every_commit
    a_standby_that_was_promoted_too_early_is_refused
    a_primary_that_was_restored_to_an_earlier_state_is_refused
    a_fenced_primary_that_lives_on_commits_nothing
    a_crash_inside_a_record_loses_nothing
    a_standby_that_is_ahead_of_the_group_takes_over
    one_node_and_the_standby_together_have_every_commit
    a_primary_that_does_not_wait_fails_state_and_take_over
    an_observer_neither_delays_nor_releases_a_commit
    no_function_of_an_ordinary_role_is_called
    the_demo_loses_rows_only_without_the_group
}

cases! { "guide.py": the_commands_of_the_guide_work_as_printed }
