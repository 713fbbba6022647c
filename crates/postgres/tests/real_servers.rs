//! The cases of tests/postgresql/failovers.py and the guide, as slow tests. They need
//! Debian's `postgresql` and `python3-psycopg2`, and the binary `outrigger` of the same build:
//! `cargo test --workspace --test real_servers -- --ignored`.

use std::path::Path;
use std::process::Command;

fn run_case(script: &str, case: &str) {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/postgresql");
    let programs = Path::new(env!("CARGO_BIN_EXE_outrigger-pg")).with_file_name("");
    let mut python = Command::new("/usr/bin/python3");
    python.arg("-B").arg(scripts.join(script)).arg(case).env("OUTRIGGER_BIN", programs);
    outrigger_testkit::run(&mut python).ok();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_base_backup_and_the_group_have_every_commit() {
    run_case("failovers.py", "a_base_backup_and_the_group_have_every_commit");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_standby_that_was_promoted_too_early_is_refused() {
    run_case("failovers.py", "a_standby_that_was_promoted_too_early_is_refused");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_primary_that_was_restored_to_an_earlier_state_is_refused() {
    run_case("failovers.py", "a_primary_that_was_restored_to_an_earlier_state_is_refused");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_fenced_primary_that_lives_on_commits_nothing() {
    run_case("failovers.py", "a_fenced_primary_that_lives_on_commits_nothing");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_standby_whose_log_was_discarded_is_reported_until_it_has_caught_up() {
    run_case(
        "retention.py",
        "a_standby_whose_log_was_discarded_is_reported_until_it_has_caught_up",
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn commits_wait_for_a_stopped_standby_until_it_has_caught_up() {
    run_case("retention.py", "commits_wait_for_a_stopped_standby_until_it_has_caught_up");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_standby_takes_over_from_a_full_group_with_every_commit() {
    run_case("retention.py", "a_standby_takes_over_from_a_full_group_with_every_commit");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_standby_that_is_not_listed_keeps_the_group_from_reporting_protection() {
    run_case(
        "retention.py",
        "a_standby_that_is_not_listed_keeps_the_group_from_reporting_protection",
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_crash_inside_a_record_loses_nothing() {
    run_case("failovers.py", "a_crash_inside_a_record_loses_nothing");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_standby_that_is_ahead_of_the_group_takes_over() {
    run_case("failovers.py", "a_standby_that_is_ahead_of_the_group_takes_over");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn one_node_and_the_standby_together_have_every_commit() {
    run_case("failovers.py", "one_node_and_the_standby_together_have_every_commit");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_primary_that_does_not_wait_fails_state_and_take_over() {
    run_case("failovers.py", "a_primary_that_does_not_wait_fails_state_and_take_over");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_check_finds_what_would_fail_and_leaves_no_trace() {
    run_case("take_overs.py", "a_check_finds_what_would_fail_and_leaves_no_trace");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_new_generation_allows_no_take_over_until_it_has_caught_up() {
    run_case("take_overs.py", "a_new_generation_allows_no_take_over_until_it_has_caught_up");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_change_while_no_node_ran_stops_a_take_over() {
    run_case("take_overs.py", "a_change_while_no_node_ran_stops_a_take_over");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn an_observer_neither_delays_nor_releases_a_commit() {
    run_case("failovers.py", "an_observer_neither_delays_nor_releases_a_commit");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn no_function_of_an_ordinary_role_is_called() {
    run_case("failovers.py", "no_function_of_an_ordinary_role_is_called");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_demo_loses_rows_only_without_the_group() {
    run_case("failovers.py", "the_demo_loses_rows_only_without_the_group");
}

#[test]
#[ignore = "needs PostgreSQL and network namespaces"]
fn the_commands_of_the_guide_work_as_printed() {
    run_case("guide.py", "the_commands_of_the_guide_work_as_printed");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_node_with_an_old_password_loses_the_role() {
    run_case("roles.py", "a_node_with_an_old_password_loses_the_role");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn no_node_names_a_fenced_server_as_the_primary() {
    run_case("roles.py", "no_node_names_a_fenced_server_as_the_primary");
}
