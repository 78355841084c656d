/** The starter's implementation. Nothing in this package is supported API. */
package example.wharf.spring.internal;
