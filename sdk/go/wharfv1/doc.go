// Package wharfv1 has the generated messages and gRPC clients of Wharf's protocol.
// A client that is created on the Conn of a wharf.Client follows the leader through failovers.
package wharfv1
