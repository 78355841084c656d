/** The client and the worker of the Wharf job queue. Start with {@link example.wharf.WharfClient}. */
package example.wharf;
