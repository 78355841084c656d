package com.example.shop;

import org.slf4j.LoggerFactory;
import org.springframework.boot.ApplicationRunner;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;

/** Signs up the email addresses in its arguments, and then runs its jobs until it is stopped. */
@SpringBootApplication
public class Shop {
    public static void main(String[] args) {
        SpringApplication.run(Shop.class, args);
    }

    @Bean
    ApplicationRunner signUp(Users users) {
        return arguments -> {
            for (String email : arguments.getNonOptionArgs()) {
                try {
                    users.signUp(email);
                } catch (IllegalArgumentException e) {
                    LoggerFactory.getLogger(Shop.class).warn("rolled back, with its job: {}", e.getMessage());
                }
            }
        };
    }
}
