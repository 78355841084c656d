package example.wharf.spring;

import java.util.List;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Configuration;

/** Starts Spring applications that have only the given beans and the auto-configuration. */
final class Applications {
    @Configuration(proxyBeanMethods = false)
    @EnableAutoConfiguration
    static class Base {}

    private Applications() {}

    static ConfigurableApplicationContext run(String addr, List<Class<?>> beans, String... properties) {
        return new SpringApplicationBuilder(Base.class)
                .sources(beans.toArray(Class<?>[]::new))
                .web(WebApplicationType.NONE)
                .registerShutdownHook(false)
                .properties("spring.main.banner-mode=off", "spring.application.name=shop")
                .properties(
                        "spring.autoconfigure.exclude=org.springframework.boot.autoconfigure.jdbc.DataSourceAutoConfiguration")
                .properties(properties)
                .run("--wharf.addr=" + addr);
    }
}
