package example.wharf.spring;

import example.wharf.WharfClient;

/** A bean that changes the client's settings after the properties have been applied, for example its mapper. */
@FunctionalInterface
public interface WharfClientCustomizer {
    void customize(WharfClient.Builder client);
}
