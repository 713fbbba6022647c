//! The program `outrigger-pg`.

fn main() -> std::process::ExitCode {
    outrigger_postgres::main()
}
