/** The SDK's implementation. Nothing in this package or below it is supported API. */
package example.wharf.internal;
