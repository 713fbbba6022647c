//! Checks that the manual lists every test of the failover decision. `tests/repository.rs` checks
//! the other direction, that every listed test exists.

#[test]
fn every_decision_test_is_named_in_the_evidence() {
    let evidence = include_str!("../../../docs/design/evidence.md");
    let tests: Vec<_> = include_str!("failover_decisions.rs")
        .split("#[test]")
        .skip(1)
        .filter_map(|rest| rest.split("fn ").nth(1)?.split('(').next())
        .collect();
    assert!(tests.len() > 30, "only {} tests were found", tests.len());

    let missing: Vec<_> =
        tests.iter().filter(|name| !evidence.contains(&format!("`{name}`"))).collect();
    assert!(missing.is_empty(), "{missing:?}");
}
