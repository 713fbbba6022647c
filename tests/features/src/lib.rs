//! This package has no code. Its manifest lets the demo and the tests share one build.
