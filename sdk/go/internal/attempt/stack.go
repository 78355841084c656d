package attempt

// GrowStack takes a new goroutine's stack to 8 KiB, which decoding JSON needs anyway. Growing costs time for each frame
// on the stack, so once at the start is far cheaper than twice in the middle of a job.
//
//go:noinline
func GrowStack() {
	var frame [4 << 10]byte
	keep(frame[:])
}

//go:noinline
func keep([]byte) {}
