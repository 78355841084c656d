"""The frames that the consumers' connection process uses in addition to those of `wharf._frames`."""

# What a new socket is for.
FOR_CONSUMER = b"c"
FOR_CALLS = b"r"
FOR_HOLD = b"h"

# From the application's process.
SUBSCRIBE = 100  # fence: generation; body: JSON, the queues and the fences that the application has taken
PREFETCH = 101  # count
CLOSE = 102
CALL = 103  # fence: monotonic time; count: a Repeat; value: timeout; body: the request's type, a space, the request
POST = 104  # like CALL, without a reply
CONFIRM = 105  # fence
STARTED = 106  # fence
SLOTS = 107  # count: the most packages to hold while deliveries are above a limit
SYNC = 108  # fence: a number, which SYNCED repeats
TRANSFER = 109  # like CALL, for `Calls.transfer`
HOLD = 120  # fence: a number, which READY repeats; body: a CreateQueueRequest
DROP = 121  # body: the queue of a hold that has ended
AUTO_DELETE = 122  # body: the queue
FORKED = 123

# From the connection process.
READY = 110
OFFER = 111  # fence: generation; body: a Delivery. A SUBSCRIBE withdraws the offers that have not been taken.
MISSING = 112  # body: the Status for a queue that does not exist
RESPONSE = 113  # body: the response
ERROR = 114  # count: 1 if the outcome is unknown; body: a Status
CONFIRMED = 115  # fence; count: 1 if the cluster has just extended the lease
GIVE_BACK = 116  # the packages offered so far should be released, unless they have started
SYNCED = 117  # fence; it follows every offer that was possible when the SYNC arrived
