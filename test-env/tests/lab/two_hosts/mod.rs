//! A pair of hosts behind an ordinary router keeps serving.
