//! `outrigger mirrors add` and `outrigger mirrors move`. Both show their plan before they change
//! anything.

mod add;
mod move_file;
mod moves;

pub(super) use self::add::AddMirrors;
pub(super) use self::moves::MoveMirrors;
