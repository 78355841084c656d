/** Runs a handler without a server, or starts a real node. Only {@link example.wharf.testing.WharfExtension} needs JUnit 5. */
package example.wharf.testing;
